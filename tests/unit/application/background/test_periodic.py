"""Periodic tasks and their thread."""

import datetime as dt
import queue

from pragmatic_ddd.application.background.periodic import (
    PURGE_INTERVAL,
    PeriodicRunner,
    PeriodicTask,
    Purge,
    Reminder,
)

HOUR = dt.timedelta(hours=1)
PATIENCE = dt.timedelta(seconds=30)


def test_a_runner_survives_any_error_and_runs_a_woken_task():
    calls = queue.SimpleQueue()

    def note(name):
        calls.put(name)
        return HOUR

    def leave():
        raise SystemExit

    failing = PeriodicTask(leave, lambda error: note(type(error)))
    woken = PeriodicTask(lambda: note("woken"), note, first_delay=HOUR)
    runner = PeriodicRunner("test", [woken, failing], on_stop=lambda: note("stopped"))
    runner.start()
    assert calls.get(timeout=30) is SystemExit
    runner.wake(woken)
    assert calls.get(timeout=30) == "woken"
    runner.shutdown(PATIENCE)

    assert calls.get_nowait() == "stopped"
    assert not runner.is_alive


def test_a_purge_continues_soon_after_a_full_batch():
    assert Purge(lambda size: size).step() < PURGE_INTERVAL
    assert Purge(lambda size: size - 1).step() == PURGE_INTERVAL


def test_finishing_a_purge_ends_with_the_rows_or_on_request():
    batches = [0, 3, 1000, 1000]
    purge = Purge(lambda _: batches.pop())

    purge.finish(lambda: len(batches) == 3)
    assert len(batches) == 3
    purge.finish(lambda: False)
    assert not batches


def test_a_reminder_is_due_at_once_and_after_a_reset():
    reminder = Reminder()
    assert [reminder.take(), reminder.take()] == [True, False]
    reminder.reset()
    assert reminder.take()
