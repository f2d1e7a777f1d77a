"""Joining threads and waking sleepers, including under Ctrl-C, signals and fork."""

import datetime as dt
import itertools
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterator
from types import FrameType

import pytest

from pragmatic_ddd.application.background.threads import (
    JoinableThread,
    WakeUp,
    join_all,
    start_thread,
)
from tests.support.forked import exit_codes, in_child
from tests.support.outbox_builders import DEADLINE


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    gate = threading.Event()
    yield gate
    gate.set()


def waiting(gate: threading.Event) -> threading.Thread:
    def wait() -> None:
        gate.wait(DEADLINE.total_seconds())

    return start_thread("waits", wait)


def test_it_is_alive_until_its_work_is_done(gate: threading.Event) -> None:
    assert not JoinableThread("never started", list).is_alive()

    thread = waiting(gate)
    assert thread.is_alive()
    thread.join(0.001)
    assert thread.is_alive()
    gate.set()
    thread.join()

    assert not thread.is_alive()


def test_a_thread_can_be_joined_again_after_an_interrupt(gate: threading.Event) -> None:
    thread = waiting(gate)
    noticed, may_press = threading.Event(), threading.Lock()
    may_press.acquire()

    def notice(*_: object) -> None:
        if not noticed.is_set():
            noticed.set()
            raise KeyboardInterrupt

    def press() -> None:
        may_press.acquire()
        main = threading.main_thread().ident
        assert main is not None
        while not noticed.wait(0.01):
            signal.pthread_kill(main, signal.SIGINT)

    def join() -> None:
        may_press.release()
        join_all(DEADLINE, [thread])

    before = signal.signal(signal.SIGINT, notice)
    pressing = start_thread("presses Ctrl-C", press)
    with pytest.raises(KeyboardInterrupt):
        join()
    pressing.join()
    signal.signal(signal.SIGINT, before)

    assert thread.is_alive()
    assert not join_all(dt.timedelta(milliseconds=1), [thread])
    gate.set()
    assert join_all(DEADLINE, [thread])


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs os.fork")
def test_it_is_not_alive_in_a_forked_child(gate: threading.Event) -> None:
    thread = waiting(gate)

    def look() -> None:
        assert not thread.is_alive()
        thread.join()

    assert exit_codes([in_child(look)]) == [0]


def test_a_notification_before_the_sleep_is_remembered() -> None:
    wake_up = WakeUp()

    wake_up.notify()

    assert wake_up.sleep(60)


def test_many_notifications_end_one_sleep() -> None:
    wake_up = WakeUp()
    for _ in range(100):
        wake_up.notify()

    assert wake_up.sleep(60)
    assert not wake_up.sleep(0)


def test_clear_discards_a_notification() -> None:
    wake_up = WakeUp()
    wake_up.notify()

    wake_up.clear()

    assert not wake_up.sleep(0)


def test_a_sleep_without_a_notification_lasts_its_full_duration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(f"{WakeUp.__module__}._MAX_WAIT_SECONDS", 0.1)
    begun = time.monotonic()

    assert not WakeUp().sleep(0.25)

    assert time.monotonic() - begun >= 0.25


def test_another_thread_ends_the_sleep() -> None:
    wake_up = WakeUp()
    woken: list[bool] = []
    thread = threading.Thread(target=lambda: woken.append(wake_up.sleep(60)))
    thread.start()

    wake_up.notify()

    thread.join(DEADLINE.total_seconds())
    assert woken == [True]


@pytest.mark.parametrize("method", [lambda wake_up: wake_up.sleep(0), WakeUp.clear, WakeUp.notify])
def test_notify_is_reentrant(method: Callable[[WakeUp], object]) -> None:
    """A signal handler can call it in the same thread between any two instructions."""
    wake_up = WakeUp()
    calls = itertools.count()

    def trace(frame: FrameType, event: str, argument: object) -> Callable[..., object]:
        if next(calls) < 50:
            wake_up.notify()
        return trace

    def run() -> None:
        sys.settrace(trace)  # type: ignore[arg-type]  # its type asks for Any
        try:
            method(wake_up)
        finally:
            sys.settrace(None)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    thread.join(DEADLINE.total_seconds())

    assert not thread.is_alive(), "it deadlocked"


def test_a_signal_handler_ends_the_sleep_of_its_own_thread() -> None:
    wake_up = WakeUp()

    def on_alarm(number: int, frame: FrameType | None) -> None:
        wake_up.notify()

    before = signal.signal(signal.SIGALRM, on_alarm)
    try:
        for _ in range(200):  # at whatever instruction it comes
            signal.setitimer(signal.ITIMER_REAL, 0.0005)
            begun = time.monotonic()
            assert wake_up.sleep(20)
            assert time.monotonic() - begun < 10
            wake_up.clear()
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)
