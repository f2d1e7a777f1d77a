"""CDC mode from the first event on: a late connector, then the death of its worker."""

from tests.acceptance.cdc.processes import relay, write
from tests.acceptance.cdc.run import Run
from tests.acceptance.cdc.shop import Notify
from tests.acceptance.cdc.verdict import Figures

_WRITERS = ("writer-1", "writer-2", "writer-3")


def failover(run: Run, events: int) -> Figures:
    """Run the scenario. With a single worker, there is no kill."""
    shop, workers = run.shop.in_mode("cdc"), run.cluster.workers
    writers = _WRITERS[: len(workers) + 1]
    for name in writers:
        run.processes.start(name, write, shop, ["write"])
    run.wait_for_events(events // 10)
    run.processes.start("relay", relay, shop)  # must neither send nor purge these rows
    run.processes.start("second-relay", relay, shop)
    run.wait_for_events(events // 10)
    run.wait_for("jobs, which need no connector", lambda: run.handled(Notify))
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
        run.wait_for_events(max(events // 10, events // 2 - run.events()))
        run.kill_task_holder()
    run.wait_for_events(max(events // 5, events - run.events()))
    run.processes.stop(*writers)
    return run.finish("cdc") | {"before_connector": before_connector, "kills": len(workers) - 1}
