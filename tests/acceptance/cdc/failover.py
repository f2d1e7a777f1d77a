"""CDC mode from the first event on: a late connector, then the death of its worker."""

from tests.acceptance.cdc.processes import relay, write
from tests.acceptance.cdc.run import Run
from tests.acceptance.cdc.verdict import Figures
from tests.acceptance.faults.children import wait_for

_WRITERS = ("writer-1", "writer-2", "writer-3")
_TIMEOUT_SECONDS = 120


def failover(run: Run, events: int) -> Figures:
    """Run the scenario. With a single worker, there is no kill."""
    shop, workers = run.shop.in_mode("cdc"), run.cluster.workers
    writers = _WRITERS[: len(workers) + 1]
    for name in writers:
        run.processes.start(name, write, shop, ["write"])
    run.wait_for_events(events // 10)
    run.processes.start("relay", relay, shop)  # must neither send nor purge these rows
    run.wait_for_events(events // 10)
    before_connector = run.events()
    if len(workers) == 1:
        run.processes.stop(*writers)  # keeps the run short on a slow machine
    run.app.cdc.apply()
    run.wait_for("the task", run.cluster.task_holder)
    run.wait_for_backlog()
    if len(workers) == 1:
        for name in writers:
            run.processes.start(name, write, shop, ["write"])
    else:
        _kill_task_holder(run, events // 2)
    run.wait_for_events(max(events // 5, events - run.events()))
    run.processes.stop(*writers)
    return run.finish("cdc") | {"before_connector": before_connector, "kills": len(workers) - 1}


def _kill_task_holder(run: Run, after_events: int) -> None:
    run.wait_for_events(max(after_events // 5, after_events - run.events()))
    victim = run.cluster.task_holder()
    (survivor,) = (worker for worker in run.cluster.workers if worker is not victim)
    size = run.topic.size()
    # Kill it just after a send, when its offset is unlikely to be committed.
    wait_for(lambda: run.topic.size() > size, _TIMEOUT_SECONDS, "the next record")
    victim.kill()
    run.wait_for("the takeover", lambda: run.cluster.task_holder() is survivor)
    run.wait_for_backlog()
