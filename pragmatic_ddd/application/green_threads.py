"""Start-up checks for set-ups that would freeze a process under gevent."""

import logging
import sys
import threading

from pragmatic_ddd.errors import ConfigurationError

_logger = logging.getLogger(__name__)

_LOCK_AT_IMPORT = threading.Lock
_PATCHED_LATE = (
    "gevent monkey-patched threading after pragmatic_ddd was imported, so its locks and queues can "
    "block every greenlet. Call gevent.monkey.patch_all() before any other import (with gunicorn "
    "--preload: at the top of gunicorn.conf.py)"
)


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
    """Raise if gevent patched too late, for a component that would certainly freeze.

    Raises:
        ConfigurationError: gevent patched ``threading`` after this library was imported.
    """
    if _is_patched_late():
        raise ConfigurationError([f"{component}: {_PATCHED_LATE}"])


def warn_of_late_patching(component: str) -> None:
    """Log a warning if gevent patched too late, for a component that may still work."""
    if _is_patched_late():
        _logger.warning("%s: %s", component, _PATCHED_LATE)


def _is_patched() -> bool:
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def _is_patched_late() -> bool:
    return threading.Lock is not _LOCK_AT_IMPORT and _is_patched()
