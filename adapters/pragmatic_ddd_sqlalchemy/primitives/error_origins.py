"""Finds out from an error's traceback which call to the driver has raised it.

The class does not say. SQLAlchemy wraps only DB-API errors, so a timeout of asyncpg looks like one
of the application's HTTP client. Unlike a listener, a traceback needs no set-up on the engine.
"""

import re
import traceback

from sqlalchemy.exc import DBAPIError, SQLAlchemyError

from pragmatic_ddd.errors import InfrastructureError, OutboxStoreError, PragmaticError

# Qualified names of SQLAlchemy's public methods. The listeners of a commit run before these.
_COMMIT = re.compile(r"\w*Dialect\w*\.do_commit(_twophase)?")
_COMMIT_WITH_LISTENERS = re.compile(r"Transaction\.commit")
_DRIVER_CALL = re.compile(r"\w*Dialect\w*\.do_\w+|Engine\.raw_connection")
_CONNECT = re.compile(r"Engine\.raw_connection")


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
        return _has_passed(error, _DRIVER_CALL)
    return _is_from_connector(error)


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
    return _has_passed(error, _CONNECT)


def _has_passed(error: BaseException | None, method: re.Pattern[str]) -> bool:
    frames = traceback.walk_tb(None if error is None else error.__traceback__)
    return any(method.fullmatch(frame.f_code.co_qualname) for frame, _ in frames)
