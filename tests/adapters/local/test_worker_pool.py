import datetime as dt
import logging
import sys
import threading

import pytest

from pragmatic_ddd_local.worker_pool import DelayScheduler, PooledCall, WorkerPool
from tests.adapters.local.shop import A_WHILE

AN_HOUR = dt.timedelta(hours=1)


def a_pool(*, workers: int = 1, queue_size: int = 1) -> WorkerPool:
    return WorkerPool("test", workers, queue_size)


def test_workers_run_the_calls() -> None:
    pool = a_pool(workers=3, queue_size=100)
    pool.start()
    threads: set[str] = set()

    for number in range(50):
        pool.submit(PooledCall(str(number), lambda: threads.add(threading.current_thread().name)))

    assert pool.wait_until_idle(A_WHILE)
    assert threads <= {"test-0", "test-1", "test-2"}
    assert pool.close() == []
    pool.join(A_WHILE)


def test_a_full_queue_runs_the_call_in_the_caller() -> None:
    pool = a_pool()
    pool.start()
    started, gate, by = threading.Event(), threading.Event(), []

    def block() -> None:
        started.set()
        gate.wait(10)

    pool.submit(PooledCall("blocking", block))
    assert started.wait(10)
    pool.submit(PooledCall("queued", lambda: by.append("worker")))
    pool.submit(PooledCall("third", lambda: by.append(threading.current_thread().name)))
    assert by == [threading.current_thread().name]

    gate.set()
    assert pool.wait_until_idle(A_WHILE)
    assert by[1:] == ["worker"]
    pool.close()
    pool.join(A_WHILE)


def test_a_closed_pool_runs_the_call_in_the_caller() -> None:
    pool = a_pool()
    pool.start()
    pool.close()
    pool.join(A_WHILE)
    done: list[str] = []

    pool.submit(PooledCall("late", lambda: done.append(threading.current_thread().name)))

    assert done == [threading.current_thread().name]


def test_a_worker_survives_system_exit(caplog: pytest.LogCaptureFixture) -> None:
    pool = a_pool(queue_size=10)
    pool.start()
    done = threading.Event()

    with caplog.at_level(logging.ERROR):
        pool.submit(PooledCall("mail of shop.order.paid", lambda: sys.exit(1)))
        pool.submit(PooledCall("next", done.set))
        assert done.wait(10)

    assert "mail of shop.order.paid" in caplog.text
    assert pool.wait_until_idle(A_WHILE)
    pool.close()
    pool.join(A_WHILE)


def test_close_returns_the_unfinished_calls() -> None:
    pool = a_pool(queue_size=10)
    pool.start()
    started, gate = threading.Event(), threading.Event()

    def block() -> None:
        started.set()
        gate.wait(10)

    never: list[str] = []
    pool.submit(PooledCall("running", block))
    assert started.wait(10)
    pool.submit(PooledCall("queued", lambda: never.append("done")))

    assert not pool.wait_until_idle(dt.timedelta())
    assert {call.description for call in pool.close()} == {"running", "queued"}
    gate.set()
    pool.join(A_WHILE)
    assert never == []


def test_the_scheduler_waits_for_capacity_and_never_runs_a_call() -> None:
    pool = a_pool()
    scheduler = DelayScheduler("delay", pool)
    pool.start()
    scheduler.start()
    started, gate, by = threading.Event(), threading.Event(), []

    def block() -> None:
        started.set()
        gate.wait(10)

    pool.submit(PooledCall("blocking", block))
    assert started.wait(10)
    for number in range(5):
        call = PooledCall(str(number), lambda: by.append(threading.current_thread().name))
        scheduler.postpone(call, dt.timedelta())
    gate.set()

    assert pool.wait_until_idle(A_WHILE)
    assert by == ["test-0"] * 5
    scheduler.close()
    pool.close()
    scheduler.join(A_WHILE)


def test_calls_run_in_order_of_due_time() -> None:
    now = [0.0]
    pool = a_pool(queue_size=100)
    scheduler = DelayScheduler("delay", pool, lambda: now[0])
    done: list[int] = []
    for seconds in (30, 10, 20, 10):
        call = PooledCall(str(seconds), lambda seconds=seconds: done.append(seconds))  # type: ignore[misc]  # mypy cannot infer it
        scheduler.postpone(call, dt.timedelta(seconds=seconds))
    now[0] = 25.0

    pool.start()
    scheduler.start()
    while len(done) < 3:
        pool.wait_until_idle(dt.timedelta(milliseconds=1))

    assert done == [10, 10, 20]
    scheduler.skip_delays()
    assert pool.wait_until_idle(A_WHILE)
    assert done == [10, 10, 20, 30]
    scheduler.close()
    pool.close()
    scheduler.join(A_WHILE)


def test_skip_delays_submits_calls_immediately() -> None:
    pool = a_pool(queue_size=10)
    scheduler = DelayScheduler("delay", pool)
    pool.start()
    scheduler.start()
    done: list[str] = []

    scheduler.postpone(PooledCall("early", lambda: done.append("early")), AN_HOUR)
    scheduler.skip_delays()
    scheduler.postpone(PooledCall("late", lambda: done.append("late")), AN_HOUR)

    assert pool.wait_until_idle(A_WHILE)
    assert sorted(done) == ["early", "late"]
    scheduler.close()
    pool.close()
    scheduler.join(A_WHILE)


def test_a_closed_scheduler_does_not_submit_its_calls() -> None:
    pool = a_pool()
    scheduler = DelayScheduler("delay", pool)
    scheduler.postpone(PooledCall("held", lambda: None), AN_HOUR)
    scheduler.close()
    scheduler.start()
    scheduler.join(A_WHILE)

    assert [call.description for call in pool.close()] == ["held"]
