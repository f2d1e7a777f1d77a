"""Lets the writers of one process take SQLite's write lock in the order of their arrival.

SQLite has no queue: a waiting writer polls, ever less often. Busy threads therefore pass the lock
among themselves until another fails with "database is locked", although every transaction is short.

Here, only the first in the queue polls. It leaves as soon as it has the lock, so a transaction that
never ends cannot block the queue.
"""

import asyncio
import concurrent.futures
import threading
import time
from collections import deque
from concurrent.futures import Future

import sqlalchemy as sa
from sqlalchemy.util import concurrency

from pragmatic_ddd.application.background.process import reset_in_child
from pragmatic_ddd_sqlalchemy.primitives.event_loops import can_await


class WriterQueue:
    """The threads and tasks that wait for the write lock of one engine. Thread-safe."""

    def __init__(self) -> None:
        self._reset()
        reset_in_child(self._reset)

    def begin_immediate(self, connection: sa.Connection) -> None:
        """Begin a transaction with the write lock, after the writers that asked for it earlier."""
        turn: Future[None] = Future()
        turn.set_running_or_notify_cancel()  # so that a cancelled task cannot cancel it
        try:
            with self._lock:
                self._turns.append(turn)
                self._wake_first()
            if not turn.done():
                self._wait_while_advancing(turn, connection)
            connection.exec_driver_sql("BEGIN IMMEDIATE")
            self._advanced_at = time.monotonic()
        finally:
            with self._lock:
                if turn in self._turns:
                    self._turns.remove(turn)
                self._wake_first()

    def _wait_while_advancing(self, turn: Future[None], connection: sa.Connection) -> None:
        """Stop waiting if no writer gets the lock, or the timeouts of all writers would add up."""
        arrived_at = time.monotonic()
        timeout = connection.exec_driver_sql("PRAGMA busy_timeout").scalar_one() / 1000
        while not turn.done():
            remaining = max(arrived_at, self._advanced_at) + timeout - time.monotonic()
            if remaining <= 0:
                return
            _wait(turn, remaining)

    def _wake_first(self) -> None:
        if self._turns and not self._turns[0].done():
            self._turns[0].set_result(None)

    def _reset(self) -> None:
        self._lock = threading.Lock()
        self._turns: deque[Future[None]] = deque()
        self._advanced_at = time.monotonic()


def _wait(turn: Future[None], seconds: float) -> None:
    if not can_await():
        concurrent.futures.wait([turn], seconds)
        return
    awaitable = asyncio.wrap_future(turn)
    try:
        concurrency.await_only(asyncio.wait([awaitable], timeout=seconds))
    finally:
        awaitable.cancel()
