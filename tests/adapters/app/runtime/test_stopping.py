"""A job that outlasts a shutdown keeps its lease, or ends with its process."""

import asyncio
import threading

import pytest

from pragmatic_ddd_app import Retry
from tests.support.child import started
from tests.support.durable.service import Step, an_app, publish, rows, states
from tests.support.script import run_program
from tests.support.waiting import eventually

IMPATIENT = {"durable.shutdown-timeout": "0s", "durable.lease": "1s"}


def lease(database):
    return rows(database, "SELECT due_at FROM durable_queue WHERE claimed > 0")


def assert_renewed(database):
    for _ in range(2):
        (before,) = lease(database)
        eventually(lambda before=before: lease(database) > [before])


@pytest.mark.parametrize("fails", [False, True])
def test_a_thread_keeps_its_lease_until_it_ends(new_engine, database, wake, fails):
    app = an_app(new_engine(), IMPATIENT)
    has_started = threading.Event()

    @app.subscriber("export", retry=Retry(attempts=1))
    def export(event: Step):
        has_started.set()
        wake.wait(30)
        assert not fails

    with app:
        publish(app, "a1")
        assert has_started.wait(30)
    assert_renewed(database)
    wake.set()
    eventually(lambda: not app._lifecycle.has_unfinished_calls())
    assert (lease(database), states(database)) == ([], [("RETRYING" if fails else "DONE", 0)])


def test_a_cancelled_task_keeps_its_lease_until_its_thread_ends(new_engine, database, wake):
    app = an_app(new_engine(), IMPATIENT)
    has_started = threading.Event()
    is_cancelled = threading.Event()

    @app.subscriber("export", retry=Retry(attempts=1))
    async def export(event: Step):
        has_started.set()
        try:
            await asyncio.to_thread(wake.wait, 30)
        finally:
            is_cancelled.set()

    async def main():
        async with app:
            publish(app, "a1")
            await asyncio.to_thread(has_started.wait, 30)

    worker = threading.Thread(target=asyncio.run, args=(main(),))
    worker.start()
    assert is_cancelled.wait(30)
    assert_renewed(database)
    wake.set()
    worker.join(30)
    eventually(lambda: not app._lifecycle.has_unfinished_calls())
    assert (lease(database), states(database)) == ([], [("RETRYING", 0)])


def test_a_shutdown_is_recorded_before_it_waits(app, database, wake):
    has_started = threading.Event()

    @app.subscriber("export")
    def export(event: Step):
        has_started.set()
        wake.wait(30)

    app.start()
    publish(app, "a1")
    assert has_started.wait(30)
    stopping = threading.Thread(target=app.shutdown)
    stopping.start()
    query = "SELECT 1 FROM durable_queue WHERE claim_token LIKE 'shutdown-%'"
    eventually(lambda: rows(database, query), seconds=15)
    wake.set()
    stopping.join(30)
    assert (lease(database), states(database)) == ([], [("DONE", 0)])


@pytest.mark.extended
@pytest.mark.parametrize(
    ("handler", "is_lifespan_async", "exit_code"),
    [
        ("use_pool", False, 0),
        pytest.param("use_process_pool", False, 0, marks=pytest.mark.slow),
        pytest.param("use_executor", False, 0, marks=pytest.mark.slow),
        ("use_executor", True, 0),
        pytest.param("use_own_executor", True, 0, marks=pytest.mark.slow),
        ("block_loop", False, 1),
    ],
)
def test_the_run_command_ends_despite_its_job(database, handler, is_lifespan_async, exit_code):
    program = "tests.adapters.app.runtime.programs.stopping:run_command"
    with started(program, str(database.url), handler, is_lifespan_async) as worker:
        worker.wait_for(lambda lines: "started" in lines)
        worker.process.terminate()
        assert worker.end(within=60) == exit_code
        worker.wait_for_line("exiting without")
        with pytest.raises(AssertionError, match="it has ended"):  # no child keeps its output open
            worker.wait_for_line("greenlet.error")
    assert "faulthandler: True" in worker.output
    assert ("cleaned up" in worker.output) == (exit_code == 0)
    assert rows(database, "SELECT 1 FROM durable_queue WHERE claim_token LIKE 'shutdown-%'")


@pytest.mark.extended
def test_the_run_command_waits_for_a_clean_up_that_blocks_the_loop(database):
    program = "tests.adapters.app.runtime.programs.stopping:clean_up_slowly"
    with started(program, str(database.url)) as worker:
        worker.wait_for_line("application started")
        worker.process.terminate()
        worker.wait_for_line("cleaned up")
        assert worker.end() == 0


@pytest.mark.extended
def test_a_job_can_use_a_thread_pool_while_the_process_exits(database):
    program = "tests.adapters.app.runtime.programs.stopping:exit_during_job"
    done = run_program(program, str(database.url))
    assert (done.stdout, done.stderr, states(database)) == ("uploaded\n", "", [("DONE", 0)])


@pytest.mark.extended
def test_a_pool_that_closes_at_exit_uses_no_attempt(database):
    program = "tests.adapters.app.runtime.programs.stopping:exit_before_job_uses_pool"
    run_program(program, str(database.url))
    assert states(database) == [("RETRYING", 0)]


@pytest.mark.extended
@pytest.mark.parametrize("is_in_pool", [False, True])
def test_jobs_run_for_as_long_as_the_program_does(database, is_in_pool):
    program = "tests.adapters.app.runtime.programs.stopping:continue_after_main_thread"
    done = run_program(program, str(database.url), is_in_pool)
    assert (done.stdout, done.stderr) == ("handled\n", "")
