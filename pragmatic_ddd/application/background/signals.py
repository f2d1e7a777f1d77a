"""Keeps the handling of stop signals out of the processes that a subscriber forks.

A forked child inherits the handlers, so it would survive ``terminate()``. It also inherits the
wake-up file descriptor, through which a signal to the child would stop the parent.
"""

import os
import signal
import threading
from collections.abc import Iterable
from typing import Any, Final, Self

import attrs

from pragmatic_ddd.application.background.process import around_fork, reset_in_child

STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM)


def exit_on_signal(number: int, _frame: object) -> None:
    """Stand in for the default action, which Linux does not apply to a container's PID 1."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)  # ends a forked child that has inherited this handler
    os._exit(128 + number)


@attrs.define(eq=False)
class ChildSignalReset:
    """Restores the earlier SIGINT and SIGTERM handlers in each forked child.

    Enter the context before installing handlers. It applies to the children forked until it exits.
    """

    _handlers: dict[signal.Signals, Any] = attrs.field(factory=dict, init=False)
    _forking: threading.local = attrs.field(factory=threading.local, init=False)

    def __attrs_post_init__(self) -> None:
        around_fork(before=self._block, after=self._unblock)
        reset_in_child(self._restore)

    def __enter__(self) -> Self:
        self._handlers = {number: signal.getsignal(number) for number in STOP_SIGNALS}
        return self

    def __exit__(self, *_: object) -> None:
        self._handlers = {}

    def _block(self) -> None:
        """Defer a signal that reaches the child before its handlers are restored."""
        if self._handlers:
            already_blocked = signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)
            self._forking.blocked = set(STOP_SIGNALS) - already_blocked

    def _unblock(self) -> None:
        blocked: Iterable[int] = vars(self._forking).pop("blocked", ())
        if blocked:
            signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)

    def _restore(self) -> None:
        handlers, self._handlers = self._handlers, {}  # the child may install its own
        if handlers:
            signal.set_wakeup_fd(-1)
        for number, handler in handlers.items():
            # None stands for a handler that was not installed from Python.
            is_default = handler is None or handler is exit_on_signal
            signal.signal(number, signal.SIG_DFL if is_default else handler)
        self._unblock()
