"""Tasks run at most once, and the thread pool reuses and stops its threads."""

import contextvars
import logging
import queue
import threading
from collections.abc import Callable, Iterator

import pytest

from pragmatic_ddd.application.background.threads import ReusedThreads, Task, WakeUp, start_task
from tests.support.outbox_builders import DEADLINE, eventually

_NAME = "reused-thread-of-this-test"


def no_more(_: Task) -> None:
    raise RuntimeError("can't start new thread")


def test_join_returns_when_the_task_is_done() -> None:
    gate = threading.Event()
    done: list[str] = []

    def work() -> None:
        gate.wait(DEADLINE.total_seconds())
        done.append(threading.current_thread().name)

    task = Task("a-task", work)
    assert task.begin(start_task)
    assert task.is_alive()
    gate.set()
    task.join()

    assert done == ["a-task"]
    assert not task.is_alive()


def test_a_task_is_cancelled_if_no_thread_can_start() -> None:
    task = Task("a-task", list)

    assert not task.begin(no_more)

    assert task.is_cancelled
    assert not task.is_alive()
    task.join()


def test_ctrl_c_before_it_starts_cancels_it_permanently() -> None:
    done: list[None] = []
    late: list[Task] = []

    def interrupted(task: Task) -> None:
        late.append(task)
        raise KeyboardInterrupt

    task = Task("a-task", lambda: done.append(None))
    with pytest.raises(KeyboardInterrupt):
        task.begin(interrupted)
    late[0].run()

    assert task.is_cancelled
    assert not task.is_alive()
    assert done == []


def test_ctrl_c_after_it_starts_lets_it_finish() -> None:
    has_begun, gate, done = threading.Event(), threading.Event(), list[None]()

    def work() -> None:
        has_begun.set()
        gate.wait(DEADLINE.total_seconds())
        done.append(None)

    def interrupted(task: Task) -> None:
        start_task(task)
        has_begun.wait(DEADLINE.total_seconds())
        raise KeyboardInterrupt

    task = Task("a-task", work)
    with pytest.raises(KeyboardInterrupt):
        task.begin(interrupted)

    assert not task.is_cancelled
    assert task.is_alive()
    gate.set()
    task.join()
    assert done == [None]


@pytest.mark.parametrize("error", [ValueError("broken"), SystemExit(3)])
def test_a_failed_task_ends_and_is_logged(
    error: BaseException, caplog: pytest.LogCaptureFixture
) -> None:
    def work() -> None:
        raise error

    task = Task("a-task", work)
    task.run()

    assert not task.is_alive()
    (record,) = [record for record in caplog.records if record.levelno == logging.ERROR]
    assert "task a-task failed" in record.message


def test_the_thread_is_released_before_join_returns() -> None:
    alive: list[bool] = []
    task = Task("a-task", list)

    task.run(before_end=lambda: alive.append(task.is_alive()))

    assert alive == [True]


def test_context_variables_do_not_leak_from_a_task() -> None:
    variable: contextvars.ContextVar[str] = contextvars.ContextVar("variable", default="none")
    seen: list[str] = []

    def work() -> None:
        seen.append(variable.get())
        variable.set("of the first")

    Task("first", work).run()
    Task("second", work).run()

    assert seen == ["none", "none"]
    assert variable.get() == "none"


def running() -> list[threading.Thread]:
    return [thread for thread in threading.enumerate() if thread.name.startswith(_NAME)]


@pytest.fixture
def threads() -> Iterator[ReusedThreads]:
    threads = ReusedThreads()
    yield threads
    threads.end()
    eventually(lambda: not running())


def begun(threads: ReusedThreads, work: Callable[[], object], name: str = _NAME) -> Task:
    task = Task(name, work)
    assert task.begin(threads.start)
    return task


def test_sequential_tasks_reuse_one_thread(threads: ReusedThreads) -> None:
    idents: set[int] = set()
    for _ in range(200):
        begun(threads, lambda: idents.add(threading.get_ident())).join()

    assert len(idents) == 1
    assert len(running()) == 1


def test_the_thread_count_equals_the_peak_concurrency(threads: ReusedThreads) -> None:
    all_run = threading.Barrier(4)
    for _ in range(50):
        for task in [
            begun(threads, lambda: all_run.wait(DEADLINE.total_seconds())) for _ in range(4)
        ]:
            task.join()

    assert not all_run.broken
    assert len(running()) == 4


def test_light_traffic_after_a_burst_uses_one_thread(threads: ReusedThreads) -> None:
    all_run = threading.Barrier(4, timeout=DEADLINE.total_seconds())
    for task in [begun(threads, all_run.wait) for _ in range(4)]:
        task.join()

    idents: set[int] = set()
    for _ in range(20):
        begun(threads, lambda: idents.add(threading.get_ident())).join()

    assert len(idents) == 1


def test_idle_threads_time_out_and_lose_no_task(threads, monkeypatch):
    monkeypatch.setattr(f"{ReusedThreads.__module__}.IDLE_SECONDS", 0.00001)
    # SimpleQueue can miss so short a timeout; see WakeUp.
    monkeypatch.setattr(f"{ReusedThreads.__module__}.SimpleQueue", queue.Queue)
    done = threading.Semaphore(0)
    for _ in range(200):
        begun(threads, done.release)
        assert done.acquire(timeout=DEADLINE.total_seconds())

    eventually(lambda: not running())


def test_a_thread_is_named_after_its_task(threads: ReusedThreads) -> None:
    names: list[str] = []
    for number in range(2):
        task = begun(
            threads,
            lambda: names.append(threading.current_thread().name),
            name=f"{_NAME}-{number}",
        )
        task.join()

    assert names == [f"{_NAME}-0", f"{_NAME}-1"]


def test_a_failed_task_does_not_end_its_thread(threads: ReusedThreads) -> None:
    def fails() -> None:
        raise ValueError("broken")

    begun(threads, fails).join()
    idents: list[int] = []
    begun(threads, lambda: idents.append(threading.get_ident())).join()

    assert [thread.ident for thread in running()] == idents


def test_idle_threads_end_immediately_and_busy_ones_after_their_task(
    threads: ReusedThreads,
) -> None:
    gate, both = threading.Event(), threading.Barrier(2)

    def waits() -> None:
        both.wait(DEADLINE.total_seconds())
        gate.wait(DEADLINE.total_seconds())

    def waits_no_more() -> None:
        both.wait(DEADLINE.total_seconds())

    busy = begun(threads, waits)
    begun(threads, waits_no_more).join()

    threads.end()
    eventually(lambda: len(running()) == 1)
    assert busy.is_alive()
    gate.set()
    busy.join()
    eventually(lambda: not running())


def test_new_tasks_can_start_after_end(threads: ReusedThreads) -> None:
    begun(threads, lambda: None).join()
    threads.end()
    eventually(lambda: not running())

    done: list[None] = []
    begun(threads, lambda: done.append(None)).join()

    assert done == [None]


def test_repeated_calls_of_end_lose_no_task(threads: ReusedThreads) -> None:
    done: list[int] = []
    for number in range(500):
        task = begun(threads, lambda number=number: done.append(number))  # type: ignore[misc]
        threads.end()
        task.join()

    assert done == list(range(500))
    eventually(lambda: not running())


def test_a_cancelled_task_frees_its_thread(threads: ReusedThreads) -> None:
    def interrupted(task: Task) -> None:
        task._cancel()
        threads.start(task)

    assert not Task(_NAME, lambda: None).begin(interrupted)
    eventually(lambda: threads._idle)

    done: list[None] = []
    begun(threads, lambda: done.append(None)).join()
    assert done == [None]
    eventually(lambda: len(running()) == 1)


def test_a_very_short_sleep_after_a_notification_ends():
    wake_up = WakeUp()

    def sleep_repeatedly():
        for number in range(5000):
            wake_up.notify()
            wake_up.sleep(0)
            wake_up.sleep(number % 10 / 1_000_000)

    thread = threading.Thread(target=sleep_repeatedly, daemon=True)
    thread.start()
    thread.join(60)

    assert not thread.is_alive()
