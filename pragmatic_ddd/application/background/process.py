"""Fork and exit hooks, the threads that delay an exit, and checks for gevent monkey-patching."""

import atexit
import contextlib
import functools
import importlib
import os
import sys
import threading
import traceback
import typing
import weakref
from collections.abc import Callable, Sequence
from types import FrameType

from pragmatic_ddd.errors import ConfigurationError

_POOL_MODULES = ("concurrent.futures.thread", "concurrent.futures.process")
_CACHED_FUNCTION = type(functools.cache(len))
_LOCK_AT_IMPORT = threading.Lock
_PATCHED_LATE = (
    "gevent monkey-patched threading after pragmatic_ddd was imported, so its locks and queues can "
    "block every greenlet. Call gevent.monkey.patch_all() before any other import (with gunicorn "
    "--preload: at the top of gunicorn.conf.py). The pragmatic-ddd command imports the library "
    "before your module, so start it as `python -m gevent.monkey $(which pragmatic-ddd) run ...`"
)


def reset_in_child(method: Callable[[], None]) -> None:
    """Call a bound method in every future forked child, while its object is alive.

    A child inherits locks that may be held, but no background threads, so it must recreate both.
    This does nothing on platforms without ``fork``.
    """
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=_weak_callback(method))


def around_fork(*, before: Callable[[], None], after: Callable[[], None]) -> None:
    """Call bound methods in the parent before and after each fork, while their objects live."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_weak_callback(before), after_in_parent=_weak_callback(after))


def call_at_exit(method: Callable[[], object]) -> None:
    """Call a bound method at interpreter exit, if its object is still alive.

    A child forked by ``multiprocessing`` skips ``atexit`` handlers, so in such a child the method
    is also registered as a finalizer.
    """
    weak = weakref.WeakMethod(method)

    def call() -> None:
        alive = weak()
        if alive is not None:
            alive()

    atexit.register(call)
    util = sys.modules.get("multiprocessing.util")
    processes = sys.modules.get("multiprocessing.process")
    if util is not None and processes is not None and processes.parent_process() is not None:
        util.Finalize(None, call, exitpriority=0)


@functools.cache
def clear_caches_at_exit() -> None:
    """Let Python finalize the variables of the program's modules, which flushes their open files.

    SQLAlchemy's compiled modules are never freed, and reach this library's modules through
    ``typing``. The caches of both hold the program's classes, and so their modules' variables.
    Call this before ``call_at_exit``, because the latest hook runs first.
    """
    atexit.register(_clear_caches)


def call_before_thread_pools_close(method: Callable[[], None]) -> None:
    """Call a bound method when the main thread ends, unless the program has other threads.

    Python closes the pools of ``concurrent.futures`` before it runs ``atexit`` handlers, and
    asyncio needs one of them to look up host names. Only a private hook runs earlier. Without that
    hook, this does nothing.
    """
    # These register the same kind of hook, and the latest one runs first.
    for name in _POOL_MODULES:
        with contextlib.suppress(ImportError, RuntimeError):  # unsupported, or already exiting
            importlib.import_module(name)
    callback = _weak_callback(method)

    def call() -> None:
        if not _has_program_threads():
            callback()

    with contextlib.suppress(AttributeError, RuntimeError):
        threading._register_atexit(call)  # type: ignore[attr-defined]  # noqa: SLF001  # see above


def has_awaited_threads() -> bool:
    """Return whether Python would wait for another thread at exit."""
    return bool(_awaited_threads())


def busy_pool_threads() -> set[threading.Thread]:
    """Return the threads of ``concurrent.futures`` that are working or manage a process pool."""
    return {
        thread
        for thread, frame in _awaited_threads().items()
        # An idle thread waits for its queue in native code, directly in the pool's own function.
        if _is_in_pool(frame) and frame.f_code.co_name != "_worker"
    }


def reject_gevent(component: str) -> None:
    """Raise if gevent has replaced threads with greenlets.

    A client that waits in native code never yields, so no other greenlet would run.

    Args:
        component: The class that needs native threads, for the error message.

    Raises:
        ConfigurationError: gevent has monkey-patched ``threading``.
    """
    if _is_patched():
        problem = (
            f"{component} needs native threads, but gevent has monkey-patched threading, so its "
            f"client would block every greenlet. Use a worker without gevent (gunicorn: gthread), "
            f"or only store events here and run the relay and consumers in a separate process"
        )
        raise ConfigurationError([problem])


def reject_late_patching(component: str) -> None:
    """Raise if gevent patched too late, for a component that has threads or connections.

    Raises:
        ConfigurationError: gevent patched ``threading`` after this library was imported.
    """
    if _is_patched_late():
        raise ConfigurationError([f"{component}: {_PATCHED_LATE}"])


def _clear_caches() -> None:
    for name, module in sys.modules.copy().items():
        if name.startswith("pragmatic_ddd"):
            for member in list(getattr(module, "__dict__", {}).values()):
                _clear_if_cache(member)
    # An annotation such as Mapped[list[Line]] is cached too, and only a private list can clear it.
    for clear in getattr(typing, "_cleanups", ()):
        clear()


def _clear_if_cache(member: object) -> None:
    """Clear a cached function, unless it holds a singleton or registers process-wide listeners.

    Those have no parameters, and an exit hook that runs later must not create them again.
    """
    # Not isinstance(), which would evaluate a proxy such as Flask's current_app.
    if type(member) is not _CACHED_FUNCTION or not member.cache_info().currsize:
        return
    code = getattr(member.__wrapped__, "__code__", None)
    if code is None:
        return
    has_parameters = bool(code.co_argcount or code.co_kwonlyargcount)
    # A list of mapped classes or relationships is a cached result too. The call only reads it.
    if has_parameters or isinstance(member(), Sequence):
        member.cache_clear()


def _weak_callback(method: Callable[[], None]) -> Callable[[], None]:
    weak = weakref.WeakMethod(method)

    def call() -> None:
        alive = weak()
        if alive is not None:
            alive()

    return call


def _has_program_threads() -> bool:
    return not all(map(_is_in_pool, _awaited_threads().values()))


def _awaited_threads() -> dict[threading.Thread, FrameType]:
    """Return the current frame of each thread for which Python waits at exit."""
    frames = sys._current_frames()  # noqa: SLF001  # documented
    return {
        thread: frame
        for thread in threading.enumerate()
        if thread is not threading.main_thread() and (frame := frames.get(thread.ident or 0))
        # A pool that a daemon thread has created has daemon threads, but it joins them too.
        if not thread.daemon or _is_in_pool(frame)
    }


def _is_in_pool(frame: FrameType) -> bool:
    callers = (caller for caller, _ in traceback.walk_stack(frame))
    return any(caller.f_globals.get("__name__") in _POOL_MODULES for caller in callers)


def _is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _is_patched_late() -> bool:
    return threading.Lock is not _LOCK_AT_IMPORT and _is_patched()
