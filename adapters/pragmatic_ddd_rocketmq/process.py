"""Makes the native client safe around signals, forks and process exit.

At exit, the library's destructors wait for its threads. They hang if a client was not shut down,
which cannot be done safely, or if a forked child exited first. So live clients are closed at
interpreter exit, and the C library then calls ``_exit`` with the same status, before any
destructor runs.

Only glibc can do that. On other systems, a service calls ``leave_process`` instead. Consumers are
closed at either kind of exit.
"""

import _thread
import atexit
import ctypes
import ctypes.util
import logging
import os
import queue
import sys
import threading
from collections.abc import Callable
from typing import Any, NoReturn, Protocol

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.background.process import call_at_exit
from pragmatic_ddd_rocketmq.errors import RocketMqStartError

_logger = get_logger(__name__)

_POLL_SECONDS = 1.0


class HelperEndedError(Exception):
    """The helper thread has stopped."""


@attrs.define(eq=False)
class _Task[ResultT]:
    """A call and, once ``done`` is released, its result."""

    work: Callable[[], ResultT]
    done: threading.Lock = attrs.field(factory=threading.Lock, init=False)
    result: ResultT | None = attrs.field(default=None, init=False)
    error: BaseException | None = attrs.field(default=None, init=False)

    def run(self) -> None:
        try:
            self.result = self.work()
        except BaseException as error:  # noqa: BLE001 - raised in the calling thread
            self.error = error
        finally:
            self.done.release()


@attrs.define(eq=False)
class HelperThread:
    """Runs the main thread's native calls, one at a time.

    Signal handlers run in the main thread whenever it executes Python code, including the queue
    selector callback. If one raised there, the library would continue with an undefined return
    value. So the main thread never sends through the native client itself.

    Only primitives written in C are used: a signal handler that raises could leave the lock of a
    ``Future`` or ``Condition`` held. The thread starts with its client, because no thread can be
    started during interpreter shutdown.
    """

    _tasks: queue.SimpleQueue[_Task[Any] | None] = attrs.field(
        factory=queue.SimpleQueue, init=False
    )
    _has_ended: bool = attrs.field(default=False, init=False)

    def start(self) -> None:
        """Start the thread. The interpreter does not wait for it at exit."""
        _thread.start_new_thread(self._work, ())

    def stop(self) -> None:
        """Stop after the queued tasks."""
        self._tasks.put(None)

    def call[ResultT](self, work: Callable[[], ResultT]) -> ResultT:
        """Run ``work`` and return its result. A signal handler can interrupt only the wait.

        Raises:
            HelperEndedError: The thread has stopped, and ``work`` was not run.
        """
        task = _Task(work)
        task.done.acquire()
        self._tasks.put(task)
        while not task.done.acquire(timeout=_POLL_SECONDS):
            if self._has_ended:
                if task.done.acquire(blocking=False):
                    break  # it was the last
                raise HelperEndedError
        if task.error is not None:
            raise task.error
        return task.result  # type: ignore[return-value]  # set unless there was an error

    def _work(self) -> None:
        while (task := self._tasks.get()) is not None:
            task.run()
        self._has_ended = True


def is_main_thread() -> bool:
    """Return whether signal handlers run in this thread."""
    return threading.current_thread() is threading.main_thread()


class RunningClient(Protocol):
    """A producer or consumer that has threads."""

    def end(self) -> None:
        """Stop in bounded time, and keep any native threads out of Python. Never raises."""


@attrs.define(eq=False)
class _Process:
    """The native clients of this process. Global, because the library's threads are."""

    pid: int | None = None
    clients: list[RunningClient] = attrs.field(factory=list)
    lock: threading.RLock = attrs.field(factory=threading.RLock)  # a handler may shut down


_process = _Process()
_consumers: set[RunningClient] = set()


def reject_after_fork() -> None:
    """Raise ``RocketMqStartError`` if a client was started before this process was forked."""
    if _process.pid not in (None, os.getpid()):
        raise RocketMqStartError(
            f"RocketMQ was started in process {_process.pid} before it forked this one: the "
            f"native library does not survive a fork. Start it in the worker, after the fork"
        )


def register_client(client: RunningClient) -> None:
    """Register a starting client, to be closed when the process exits."""
    reject_after_fork()
    with _process.lock:
        if _process.pid is None:
            _process.pid = os.getpid()
            atexit.register(_end_process)
        if client not in _process.clients:
            _process.clients.append(client)


def unregister_client(client: RunningClient) -> None:
    """Forget a client that was closed, or did not start."""
    with _process.lock:
        if client in _process.clients:
            _process.clients.remove(client)


def close_at_exit(consumer: RunningClient) -> None:
    """Register a consumer. Unlike a native client, it restricts neither fork nor exit."""
    _consumers.add(consumer)
    call_at_exit(consumer.end)


def forget_at_exit(consumer: RunningClient) -> None:
    """Forget a consumer that was closed."""
    _consumers.discard(consumer)


def leave_process(status: int = 0) -> NoReturn:
    """Exit the process at once. Without glibc, the native sender needs this at the end of ``main``.

    It closes all clients in bounded time, flushes logging and the standard streams, and
    exits without running destructors, ``atexit`` functions or enclosing ``finally`` blocks. Shut
    down everything else first, such as an eager publisher.

    Args:
        status: The exit status.
    """
    try:
        _end_clients()
        logging.shutdown()
        for stream in (sys.stdout, sys.stderr):
            if stream is not None:
                stream.flush()
    finally:
        os._exit(status)


def _end_process() -> None:
    """Arrange to skip the destructors, then close the clients."""
    try:
        leave_without_destructors()
    except OSError, AttributeError:
        status_is_kept = False
    else:
        status_is_kept = True
    _end_clients()
    if status_is_kept:
        return
    _logger.error(
        "the C library cannot preserve the exit status; exiting with 1. End main() with "
        "leave_process(status)"
    )
    logging.shutdown()
    os._exit(1)


def _end_clients() -> None:
    for consumer in list(_consumers):
        consumer.end()
    if _process.pid != os.getpid():  # a forked child: the clients are its parent's
        return
    with _process.lock:
        clients = list(_process.clients)
    for client in clients:
        client.end()


def leave_without_destructors() -> None:
    """Make ``exit`` call ``_exit`` with its own status before the destructors that follow.

    Raises:
        AttributeError: The C library has no ``on_exit`` (it is not glibc).
        OSError: Registering the function failed.
    """
    libc = ctypes.CDLL(None)
    libc.fflush(None)  # what _exit would lose
    libc.on_exit.argtypes = (ctypes.c_void_p, ctypes.c_void_p)
    leave = ctypes.cast(libc._exit, ctypes.c_void_p)  # noqa: SLF001 - the C function
    if libc.on_exit(leave, None) != 0:
        raise OSError("on_exit failed")
