"""Each pair of destinations on one outbox, in each state of the first."""

import itertools
from concurrent.futures import ThreadPoolExecutor

import pytest

DESTINATIONS = ["in-process", "group:shop", "group:billing", "redis:shop", "redis:billing"]
ON_ROCKETMQ = [
    ("rocketmq:shop", "rocketmq:billing"),
    ("rocketmq:shop", "redis:shop"),
    ("rocketmq:shop", "in-process"),
    ("group:shop", "rocketmq:shop"),
]
# The second serves the subscribers of the first, so it takes the waiting rows.
SUCCESSORS = {
    ("group:shop", "redis:shop"),
    ("group:shop", "rocketmq:shop"),
    ("group:billing", "redis:billing"),
    *(("in-process", second) for second in DESTINATIONS),
}
SITUATIONS = ["running", "running with rows", "stopped", "stopped with rows", "simultaneous"]
NOT_SLOW = {
    ("sqlite", "group:shop", "in-process"),
    ("postgresql", "redis:shop", "redis:billing"),
    ("mariadb", "group:shop", "redis:shop"),
}


def cases():
    pairs = itertools.product(DESTINATIONS, repeat=2)
    table = list(itertools.product(["sqlite", "postgresql", "mariadb"], pairs))
    table += [("mariadb", pair) for pair in ON_ROCKETMQ]
    for database, pair in table:
        kinds = {database, *(program.partition(":")[0] for program in pair)}
        services = sorted(kinds - {"sqlite", "group", "in-process"})
        marks = [pytest.mark.service(name) for name in services]
        if (database, *pair) not in NOT_SLOW:
            marks.append(pytest.mark.slow)
        yield pytest.param(database, *pair, marks=marks)


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize(("database", "first", "second"), list(cases()), indirect=["database"])
def test_rows_reach_the_destination_that_they_were_written_for(
    deployment, first, second, situation
):
    if situation == "simultaneous":
        check_simultaneous_starts(deployment, [first, second])
        return
    app = deployment.serve(first)
    is_stopped = situation.startswith("stopped")
    if is_stopped:
        app.shutdown()
    waiting = deployment.add_waiting_row(is_due=is_stopped) if "rows" in situation else None

    newcomer = deployment.try_start(second)

    takes_over = is_stopped and (waiting is None or (first, second) in SUCCESSORS)
    assert (newcomer is not None) == (takes_over or first == second)
    if newcomer is None and is_stopped:
        deployment.start(first)
    deployment.make_due()
    label = waiting or deployment.add_waiting_row()
    assert deployment.arrival(label) == (second if takes_over else first)


def check_simultaneous_starts(deployment, programs):
    with ThreadPoolExecutor() as threads:
        apps = list(threads.map(deployment.try_start, programs))

    [admitted] = {program for program, app in zip(programs, apps, strict=True) if app is not None}
    assert [app is not None for app in apps] == [program == admitted for program in programs]
    assert deployment.arrival(deployment.add_waiting_row()) == admitted
