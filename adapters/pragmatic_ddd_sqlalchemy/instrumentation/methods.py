"""Wraps and overrides methods, where SQLAlchemy has no suitable event."""

import functools
import inspect
import threading
from collections.abc import Callable, Mapping
from typing import Any, Literal

import attrs
from sqlalchemy.orm import Session

# On the class, for the whole process.
_SessionMethod = Literal[
    # These save an instance that never enters the session. They may also be its first call.
    "merge",
    "merge_all",
    "bulk_save_objects",
    # No event reports these.
    "bulk_insert_mappings",
    "bulk_update_mappings",
]
_ScopedSessionMethod = Literal["remove"]  # sync or async; it keeps a session whose close() raises
_AsyncSessionMethod = Literal["__aexit__", "close", "reset"]  # only these see the caller's error
_InstrumentedListMethod = Literal["__imul__"]  # SQLAlchemy does not instrument it
_AttributeImplMethod = Literal["set_committed_value"]  # it fires no event
_AutogenContextMethod = Literal["run_object_filters"]  # Alembic's; only env.py can pass a filter
_CompileStateMethod = Literal["orm_pre_session_exec"]  # see bulk_statements.py

# On one instance. An engine shares both with the copies from its execution_options().
_DialectMethod = Literal[
    # No event surrounds these.
    "connect",
    "do_ping",
    "reset_isolation_level",
    # A listener could not skip these. It would also make the engine dispatch all its events,
    # which costs about 8% of every transaction.
    "do_commit",
    "do_rollback",
    "do_prepare_twophase",
    "do_commit_twophase",
    # It is wrapped on first use, when adding a listener could fail other threads.
    "do_execute",
]
_PoolMethod = Literal[
    "connect",  # no event fires after all connect listeners have finished
    "_invoke_creator",  # no event of the pool precedes a new connection
    "_return_conn",  # the "checkin" event fires before the connection is in the pool
    "recreate",  # the new pool inherits listeners, but not wrappers
]

WrappedMethod = Literal[
    _SessionMethod,
    _ScopedSessionMethod,
    _AsyncSessionMethod,
    _InstrumentedListMethod,
    _AttributeImplMethod,
    _AutogenContextMethod,
    _CompileStateMethod,
    _DialectMethod,
    _PoolMethod,
]

# On one session, while a command or a handler runs. No event precedes a checkout, and none can veto
# a rollback or a close, or reports that ``get`` has found nothing.
OverriddenMethod = Literal[
    "begin",
    "commit",
    "rollback",
    "close",
    "connection",
    "get_bind",
    "get",
    "flush",  # other listeners could add objects before a session's own ``before_flush`` runs
    # Listeners for these would slow every command down.
    "delete",
    "execute",
    "scalar",
    "scalars",
]

# The attributes in which the library puts a subclass of the class that it finds there.
_ClassAttribute = Literal[
    "__class__",  # of a session on an engine with an outbox, and of a conflict in its flush
    "class_",  # of a sessionmaker
    "sync_session_class",  # of the application's subclass of AsyncSession
    "execution_ctx_cls",  # of a dialect
    "statement_compiler",  # of a SQLite dialect
]

_CHAIN = "_pragmatic_ddd_chain"  # an attribute of a wrapper
# Threads that run their first handlers may wrap the same method, and one would lose its callback.
_wrapping = threading.RLock()


@attrs.define(eq=False)
class _Chain:
    """The callbacks of one method.

    Attributes:
        wrapper: The function that has replaced the method.
        call: Calls the latest callback.
    """

    wrapper: object
    call: Callable[..., Any]  # Any: the method's result, which may be awaitable


def wrap_method(owner: object, name: WrappedMethod, callback: Callable[..., object]) -> None:
    """Permanently route the calls of a method through ``callback(proceed, *args, **kwargs)``.

    The callbacks of a method share one wrapper. The latest runs first, and its ``proceed`` calls
    the previous one, or finally the method. If other code has replaced that wrapper, its
    replacement counts as the method, because it might never call the wrapper.

    Args:
        owner: A class or an instance. For a class, the arguments begin with the instance.
        name: The method.
        callback: It must be async if the method is.
    """
    with _wrapping:
        chain = _chain_of(getattr(owner, name))
        if chain is None:
            chain = _install_wrapper(owner, name, is_async=inspect.iscoroutinefunction(callback))
        chain.call = functools.partial(callback, chain.call)


def is_wrapped(owner: object, name: WrappedMethod) -> bool:
    """Return whether a method is currently the wrapper of ``wrap_method``."""
    return _chain_of(getattr(owner, name)) is not None


def override_methods(
    session: Session, overrides: Mapping[OverriddenMethod, Callable[..., object]]
) -> Callable[[], None]:
    """Replace methods of one session, and return a function that restores the previous ones."""
    attributes = vars(session)
    previous: dict[str, object] = {}
    for name, override in overrides.items():
        if name in attributes:
            previous[name] = attributes[name]
        attributes[name] = override

    def restore() -> None:
        for name in overrides:
            del attributes[name]
        attributes.update(previous)

    return restore


def use_subclass(owner: object, attribute: _ClassAttribute, subclass: type) -> None:
    """Permanently make SQLAlchemy use a subclass, with its overrides."""
    setattr(owner, attribute, subclass)


def _chain_of(method: object) -> _Chain | None:
    chain: _Chain | None = getattr(method, _CHAIN, None)
    # functools.wraps copies the attribute to the wrappers of other libraries.
    return chain if chain is not None and chain.wrapper is method else None


def _install_wrapper(owner: object, name: WrappedMethod, *, is_async: bool) -> _Chain:
    def call(*args: object, **kwargs: object) -> object:
        return chain.call(*args, **kwargs)

    async def call_async(*args: object, **kwargs: object) -> object:
        return await chain.call(*args, **kwargs)

    method = getattr(owner, name)
    wrapper = functools.update_wrapper(call_async if is_async else call, method)
    chain = _Chain(wrapper, method)
    setattr(wrapper, _CHAIN, chain)
    setattr(owner, name, wrapper)
    return chain
