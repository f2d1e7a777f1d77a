"""The watchdog after a failed callback and after Ctrl-C."""

import sys
import threading
import time

import pytest

from pragmatic_ddd.application.outbox.sending.timeouts import Watchdog
from tests.support.outbox_builders import eventually


def test_a_failed_callback_is_logged_and_later_calls_are_still_watched(caplog):
    watchdog = Watchdog()
    overdue = threading.Event()

    with watchdog.watching(0, sys.exit):
        eventually(lambda: "failed to handle an overdue call" in caplog.text)
    with watchdog.watching(0, overdue.set):
        eventually(overdue.is_set)

    assert "SystemExit" in caplog.text


def test_ctrl_c_while_the_thread_starts_cancels_the_watch(monkeypatch):
    def interrupt(_watchdog):
        raise KeyboardInterrupt

    overdue = threading.Event()
    watch = Watchdog().watching(0, overdue.set)
    monkeypatch.setattr(Watchdog, "_start", interrupt)

    with pytest.raises(KeyboardInterrupt), watch:
        pass
    watch.check(time.monotonic())

    assert not overdue.is_set()
