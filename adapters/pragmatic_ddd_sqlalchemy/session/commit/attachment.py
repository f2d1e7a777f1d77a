"""Attachment of an outbox to session factories, session classes and engines.

A factory gets a new session class, so that the listeners do not affect other sessions. A plain
``Session(engine)`` has no factory. It is adopted when it begins a transaction: ``OutboxSession`` is
mixed into the class of that one instance.
"""

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from typing import Any, cast

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session, SessionTransaction, sessionmaker

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd_sqlalchemy.connections.engine import root_engine
from pragmatic_ddd_sqlalchemy.connections.rollbacks import watch_errors
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import use_subclass, wrap_method
from pragmatic_ddd_sqlalchemy.session.commit import hooks
from pragmatic_ddd_sqlalchemy.session.commit.bulk_statements import guard_invariants
from pragmatic_ddd_sqlalchemy.session.consistency.refused_flushes import watch_refused_flushes
from pragmatic_ddd_sqlalchemy.session.lost_events.failures import watch_async_sessions
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession
from pragmatic_ddd_sqlalchemy.session.tracking.work import Attachment

_ATTACHMENT = "_pragmatic_ddd_attachment"  # an attribute of an engine or a session class
_HOLDER = "_pragmatic_ddd_holder"  # a weak reference to what has that attribute for an engine
_ADOPTED_CLASS = "_pragmatic_ddd_adopted"
_ANY_WRITE = sa.update(sa.table("outbox"))


class _AdoptedSession(OutboxSession):
    """A session that was created without an outbox."""


class _Holder:
    """Has the outbox of an engine that must not keep it alive."""


@attrs.frozen(eq=False)
class _EngineFirst:
    """The ``outbox_attachment`` of a factory without a bind, whose sessions may use any engine.

    Attributes:
        factory: The factory, which may get a bind later.
        fallback: Its own outbox, for an engine that has none.
    """

    factory: Any
    fallback: Attachment
    _write: sa.Update = attrs.field(init=False)

    @_write.default
    def _write_to_the_outbox(self) -> sa.Update:
        return sa.update(self.fallback.table)

    def __get__(self, session: Session | None, _owner: type) -> Attachment:
        if session is not None and not _is_bound(self.factory):
            # An override, such as Flask-SQLAlchemy's, may need an application context.
            with contextlib.suppress(Exception):
                engine = session.get_bind(clause=self._write).engine
                if (attachment := _attachment_of(engine)) is not None:
                    cast("OutboxSession", session).outbox_engine = engine
                    return attachment
        return self.fallback


def attach_to(target: Any, attachment: Attachment) -> None:  # noqa: ANN401
    """Attach an outbox in place of any earlier one.

    Async classes are recognized by their attributes, because importing them requires greenlet.

    Raises:
        TypeError: The target creates no sessions, or is a class that all sessions share.
    """
    watch_async_sessions()
    watch_refused_flushes()
    guard_invariants(_has_outbox)
    engine = getattr(target, "sync_engine", target)
    if isinstance(engine, sa.Engine):
        _attach_to_future_sessions(outbox_holder(engine), attachment)
        return
    if isinstance(target, type) and not _is_sqlalchemys(target):
        if issubclass(target, Session):
            _attach_to_future_sessions(target, attachment)
            return
        if hasattr(target, "sync_session_class"):
            _attach_to_future_sessions(_own_sync_class(target), attachment)
            return
    factory = getattr(target, "session_factory", target)  # of a scoped session
    if hasattr(getattr(factory, "class_", None), "sync_session_class"):
        inner = factory.kw.get("sync_session_class") or factory.class_.sync_session_class
        if isinstance(inner, sessionmaker):
            use_subclass(inner, "class_", _hooked(inner.class_, factory, attachment))
        else:
            factory.configure(sync_session_class=_hooked(inner, factory, attachment))
    elif isinstance(factory, sessionmaker):
        use_subclass(factory, "class_", _hooked(factory.class_, factory, attachment))
    else:
        raise TypeError(
            "sessions must be a sessionmaker (plain, scoped or async), your own session subclass "
            f"or an engine, got {safe_repr(target)}"
        )
    for other in (factory.kw.get("binds") or {}).values():
        watch_errors(other.dialect)  # adding its listener at the first use could fail other threads


def adopt_idle(session: Session) -> bool:
    """Adopt a session before its first transaction; return whether this gave it an outbox."""
    is_idle = not isinstance(session, OutboxSession) and not session.in_transaction()
    return is_idle and _adopt(session)


def _has_outbox(session: Session) -> bool:
    return isinstance(session, OutboxSession) or adopt_idle(session)


def hold_outbox_elsewhere(engine: sa.Engine) -> object:
    """Return an object that keeps the engine's future outboxes alive, in place of the engine."""
    holder = outbox_holder(engine)
    if holder is engine:
        holder = _Holder()
        vars(engine).pop(_ATTACHMENT, None)
        setattr(engine, _HOLDER, weakref.ref(holder))
    return holder


def outbox_holder(engine: sa.Engine) -> object:
    """Return the object that has an engine's outbox, which is usually the engine itself."""
    reference = vars(engine).get(_HOLDER)
    return (reference and reference()) or engine


def _attachment_of(engine: sa.Engine) -> Attachment | None:
    attachment = getattr(outbox_holder(engine), _ATTACHMENT, None)
    return attachment or getattr(outbox_holder(root_engine(engine)), _ATTACHMENT, None)


def _is_bound(factory: Any) -> bool:  # noqa: ANN401  # sync or async
    return bool(factory.kw.get("bind") or factory.kw.get("binds"))


def _is_sqlalchemys(kind: type) -> bool:
    return kind.__module__.startswith("sqlalchemy.")


def _own_sync_class(async_class: Any) -> type:  # noqa: ANN401
    """Give an async session class a sync session class that no other class shares."""
    inner: type = async_class.sync_session_class
    if not vars(inner).get(_ATTACHMENT) or "sync_session_class" not in vars(async_class):
        inner = type(inner.__name__, (inner,), {})
        use_subclass(async_class, "sync_session_class", inner)
    return inner


def _hooked(session_class: type[Session], factory: object, own: Attachment) -> type[OutboxSession]:
    attachment = own if _is_bound(factory) else cast("Attachment", _EngineFirst(factory, own))
    if "outbox_attachment" in vars(session_class) and issubclass(session_class, OutboxSession):
        session_class.outbox_attachment = attachment
        return session_class
    if issubclass(session_class, OutboxSession):  # inherits the listeners
        return type(session_class.__name__, (session_class,), {"outbox_attachment": attachment})
    bases = (OutboxSession, session_class)
    hooked = type(session_class.__name__, bases, {"outbox_attachment": attachment})
    hooks.listen(hooked)
    return hooked


def _attach_to_future_sessions(target: object, attachment: Attachment) -> None:
    setattr(target, _ATTACHMENT, attachment)
    _watch_all_sessions()


@functools.cache
def _watch_all_sessions() -> None:
    add_listener(Session, "after_transaction_create", _on_transaction)
    hooks.listen(Session, only=_AdoptedSession)
    # These may be a session's first call, and OutboxSession overrides them.
    for name in ("merge", "merge_all", "bulk_save_objects"):
        if hasattr(Session, name):  # merge_all is new in SQLAlchemy 2.1
            wrap_method(Session, name, functools.partial(_adopt_and_call, name))


def _adopt_and_call(
    name: str, proceed: Callable[..., object], session: Session, /, *args: object, **options: object
) -> object:
    if adopt_idle(session):
        return getattr(session, name)(*args, **options)
    return proceed(session, *args, **options)


def _on_transaction(session: Session, transaction: SessionTransaction) -> None:
    is_hooked = isinstance(session, OutboxSession) and not isinstance(session, _AdoptedSession)
    if transaction.parent is None and not is_hooked:
        _adopt(session)


def _adopt(session: Session) -> bool:
    """Give a session the outbox of its class or engine; return whether there is one."""
    engine = None
    attachment = getattr(session, _ATTACHMENT, None)
    if attachment is None:
        engine, attachment = _attachment_of_binds(session)
    if attachment is None or session.info.get(HANDLES_EVENTS):
        return False
    is_new = not isinstance(session, OutboxSession)
    if is_new:
        use_subclass(session, "__class__", _adopted_class(type(session)))
    adopted = cast("OutboxSession", session)
    adopted.outbox_attachment = attachment
    adopted.outbox_engine = engine
    if is_new:
        hooks.listen_to_commits(adopted)
        adopted.outbox_work.adopt(adopted)
    return True


def _adopted_class(kind: type[Session]) -> type[Session]:
    if _ADOPTED_CLASS not in vars(kind):
        names = {"__module__": kind.__module__}
        setattr(kind, _ADOPTED_CLASS, type(kind.__name__, (_AdoptedSession, kind), names))
    return cast("type[Session]", vars(kind)[_ADOPTED_CLASS])


def _attachment_of_binds(session: Session) -> tuple[sa.Engine, Attachment] | tuple[None, None]:
    for bind in _binds(session):
        engine = bind.engine
        attachment = _attachment_of(engine)
        if attachment is not None:
            if session.bind is not bind:
                session.bind_table(attachment.table, bind)
            return engine, attachment
    return None, None


def _binds(session: Session) -> Iterator[sa.Engine | sa.Connection]:
    if session.bind is not None:
        yield session.bind
    # SQLAlchemy 2.0 has no public name for them.
    yield from list(getattr(session, "binds", getattr(session, "_Session__binds", {})).values())
    if session.bind is None:
        # An override, such as Flask-SQLAlchemy's, may need a mapper or an application context.
        with contextlib.suppress(Exception):
            yield session.get_bind(clause=_ANY_WRITE)
