"""The programs of ``test_forking.py``."""

import os
import sys
import threading

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.connections import forking
from tests.support.forked import exit_codes, in_child

forking._MAX_WAIT_SECONDS = 0.5  # then it warns
in_use = create_sqlite_engine(os.environ["FOLDER"] + "/in_use.db")
connecting = sa.create_engine(
    f"sqlite:///{os.environ['FOLDER']}/connecting.db", pool_size=1, max_overflow=0
)
forking.fork_gate().hold_while_connecting(connecting)


def in_a_thread(work):
    results = []
    thread = threading.Thread(target=lambda: results.append(work()), daemon=True)
    thread.start()
    thread.join(10)
    assert results, "the thread is held up"
    return results[0]


def fork():
    assert exit_codes([in_child(lambda: None)]) == [0]


def fork_while_a_thread_waits():
    is_waiting = threading.Event()

    def notice(frame, *_):
        if frame.f_code.co_name == "wait":
            is_waiting.set()

    def queue():
        sys.settrace(notice)
        connecting.connect().close()

    with connecting.connect():
        threading.Thread(target=queue).start()
        assert is_waiting.wait(10)
        fork()


def return_in_another_thread():
    in_a_thread(in_use.connect).close()
    with in_use.connect():
        fork()


def detach():
    def detach():
        with in_use.connect() as connection:
            connection.detach()

    in_a_thread(detach)
    fork()


def connect_in_a_signal_handler():
    def handler(frame, *_):
        if frame.f_code.co_filename == forking.__file__:
            in_a_thread(lambda: in_use.connect().close())
            return handler
        return None

    sys.settrace(handler)
    connecting.connect().close()
    in_use.connect().close()
    sys.settrace(None)


def interrupt_a_connect():
    def interrupt(*_):
        raise KeyboardInterrupt

    sa.event.listen(connecting, "do_connect", interrupt)
    try:
        connecting.connect()
    except KeyboardInterrupt:
        in_a_thread(fork)


def fork_during_checkin():
    sa.event.listen(in_use, "checkin", lambda *_: in_a_thread(fork))
    in_use.connect().close()
