"""Finds out from an error's traceback which call to the driver has raised it.

The class does not say. SQLAlchemy wraps only DB-API errors, so a timeout of asyncpg looks like one
of the application's HTTP client. Unlike a listener, a traceback needs no set-up on the engine.
"""

import itertools
import re
import sys
import traceback
from types import FrameType

from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from pragmatic_ddd.errors import InfrastructureError, OutboxStoreError, PragmaticError

# Qualified names of SQLAlchemy's public methods. The listeners of a commit run before these.
_COMMIT = re.compile(r"\w*Dialect\w*\.do_commit(_twophase)?")
_COMMIT_WITH_LISTENERS = re.compile(r"Transaction\.commit")
_DRIVER_CALL = re.compile(r"\w*Dialect\w*\.do_\w+|Engine\.raw_connection")
_CHECKOUT = re.compile(r"Engine\.raw_connection")
_CHECKOUT_OR_BEGIN = re.compile(r"Engine\.(connect|raw_connection)|Connection\.begin")
# With two private names. The second also calls a connector, and the ``connect`` listeners.
_DRIVER_OR_CONNECTOR = re.compile(r"\w*Dialect\w*\._?do_\w+|_ConnectionRecord\.__connect")

# The adapters of async drivers, and the one sync driver that does not wrap all errors of a socket.
_DRIVER_MODULES = ("sqlalchemy.connectors.", "sqlalchemy.dialects.", "pg8000.")


def is_from_commit(error: BaseException) -> bool:
    """Return whether the driver was asked to commit, and has raised this error."""
    if not isinstance(error, DBAPIError):
        return _has_passed(error, _COMMIT)
    # In a ``handle_error`` listener, only the driver's error has been raised yet.
    return _has_passed(error if error.__traceback__ else error.orig, _COMMIT) or (
        error.statement is None and _has_passed(error, _COMMIT_WITH_LISTENERS)
    )


def is_unwrapped_driver_error(error: BaseException) -> bool:
    """Return whether a connection has failed with an error that SQLAlchemy does not wrap."""
    if is_network_error(error):
        is_from_connection = _has_passed(error, _DRIVER_CALL)
    else:
        is_from_connection = _is_from_connector(error)
    return is_from_connection and not is_from_other_code(error)


def is_from_other_code(error: BaseException) -> bool:
    """Return whether a signal handler, or a listener of a checkout or a BEGIN, has raised it."""
    # A program that only maps its aggregates need not load the package of events.
    from pragmatic_ddd.application.events.handler_errors import has_passed_signal_handler

    if isinstance(error, SQLAlchemyError):
        return False
    if has_passed_signal_handler(error):
        return True
    frames = list(
        itertools.dropwhile(lambda frame: not _is_in(frame, _CHECKOUT_OR_BEGIN), _frames_of(error))
    )
    modules = [frame.f_globals.get("__name__", "") for frame in frames]
    if any(_is_in(frame, _DRIVER_OR_CONNECTOR) for frame in frames):
        return False
    if any(module.startswith(_DRIVER_MODULES) for module in modules):
        return False
    # This also finds a signal handler that has interrupted a wait for the pool, and is now removed.
    packages = [module.partition(".")[0] for module in modules]
    callers = [package for package in packages if package not in sys.stdlib_module_names]
    return bool(callers) and not callers[-1].startswith(("sqlalchemy", "pragmatic_ddd"))


def is_network_error(error: BaseException) -> bool:
    """Return whether an error has a class that drivers raise, and SQLAlchemy does not wrap."""
    # SQLAlchemy 2.0 does not translate the errors of a connecting asyncpg.
    return isinstance(error, OSError) or type(error).__module__.startswith("asyncpg.")


def _is_from_connector(error: BaseException) -> bool:
    """Return whether the application's code for connecting has raised an error of its own.

    A ``do_connect`` listener, a ``creator`` or an ``async_creator`` may raise any class.
    """
    if not isinstance(error, Exception) or isinstance(error, SQLAlchemyError | OutboxStoreError):
        return False
    if isinstance(error, PragmaticError) and not isinstance(error, InfrastructureError):
        return False  # a listener of the pool has rejected the configuration or the caller
    return _has_passed(error, _CHECKOUT)


def _has_passed(error: BaseException | None, method: re.Pattern[str]) -> bool:
    return any(_is_in(frame, method) for frame in _frames_of(error))


def _frames_of(error: BaseException | None) -> list[FrameType]:
    entries = traceback.walk_tb(None if error is None else error.__traceback__)
    return [frame for frame, _ in entries]


def _is_in(frame: FrameType, method: re.Pattern[str]) -> bool:
    return method.fullmatch(frame.f_code.co_qualname) is not None
