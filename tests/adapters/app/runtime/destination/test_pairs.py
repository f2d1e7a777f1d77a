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
SITUATIONS = [
    pytest.param("running", marks=pytest.mark.slow),
    pytest.param("running with rows", marks=pytest.mark.slow),
    "committing",
    "committing with rows",
    "stopped",
    "stopped with rows",
]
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


for_each_pair = pytest.mark.parametrize(
    ("database", "first", "second"), list(cases()), indirect=["database"]
)


@pytest.mark.parametrize("situation", SITUATIONS)
@for_each_pair
def test_rows_reach_the_destination_that_they_were_written_for(
    deployment, first, second, situation
):
    app = deployment.serve(first)
    is_stopped = situation.startswith("stopped")
    if is_stopped:
        app.shutdown()
    waiting = deployment.add_waiting_row(is_due=is_stopped) if "rows" in situation else None
    takes_over = is_stopped and (waiting is None or (first, second) in SUCCESSORS)
    commits = []

    for _ in range(2):
        if situation.startswith("committing"):
            commits.append(deployment.commit(app))
        newcomer = deployment.try_start(second)
        assert (newcomer is not None) == (takes_over or first == second)

    if newcomer is None and is_stopped:
        deployment.start(first)
    assert [deployment.arrival(label) for label in commits] == [first] * len(commits)
    deployment.make_due()
    label = waiting or deployment.add_waiting_row()
    assert deployment.arrival(label) == (second if takes_over else first)


@for_each_pair
def test_of_two_simultaneous_starts_one_destination_is_admitted(deployment, first, second):
    programs = [first, second]

    with ThreadPoolExecutor() as threads:
        apps = list(threads.map(deployment.try_start, programs))

    [admitted] = {program for program, app in zip(programs, apps, strict=True) if app is not None}
    assert [app is not None for app in apps] == [program == admitted for program in programs]
    assert deployment.arrival(deployment.add_waiting_row()) == admitted


@pytest.mark.parametrize("is_restarted", [False, pytest.param(True, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("database", "first", "second"),
    [case for case in cases() if case.values[1] != case.values[2]],
    indirect=["database"],
)
def test_the_first_resumes_after_a_move_that_was_withdrawn_under_traffic(
    deployment, first, second, is_restarted
):
    app = deployment.serve(first)
    deployment.withdraw_move(app, first, second)
    label = deployment.commit(app)

    if is_restarted:
        app.shutdown()
        deployment.start(first)
    else:
        deployment.age_move()

    assert deployment.arrival(label) == first
