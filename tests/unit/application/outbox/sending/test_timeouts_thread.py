"""The watchdog's thread at interpreter exit and after a fork."""

import threading

from pragmatic_ddd.application.outbox.sending.timeouts import Watchdog
from tests.support.forked import exit_codes, in_child
from tests.support.script import needs_fork
from tests.support.waiting import eventually


def thread_that_reports_an_overdue_call(watchdog):
    threads = []
    with watchdog.watching(0, lambda: threads.append(threading.current_thread())):
        eventually(lambda: threads)
    return threads[0]


def test_the_watchdog_does_not_keep_the_interpreter_alive():
    assert thread_that_reports_an_overdue_call(Watchdog()).daemon


@needs_fork
def test_a_forked_child_detects_overdue_calls_without_the_thread_of_its_parent():
    watchdog = Watchdog()

    with watchdog.watching(3600, lambda: None):
        child = in_child(lambda: thread_that_reports_an_overdue_call(watchdog))

    assert exit_codes([child]) == [0]
