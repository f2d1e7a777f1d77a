"""Moves an application to a test suite's own engine, which may be of another database system."""

import contextlib
import warnings
from collections.abc import Iterator
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncEngine
from sqlalchemy.orm import Session

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.ports import OutboxMode
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.wiring.arguments import sync_engine_of
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_pytest.joining import listening_to_sessions, sessions_redirected
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.connections.engine import accept_unprepared_sqlite, root_engine
from pragmatic_ddd_sqlalchemy.session.commit.attachment import _ATTACHMENT, outbox_holder
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession
from pragmatic_ddd_sqlalchemy.store.inserts import TableLocation


@contextlib.contextmanager
def using_engine(
    app: Application[Any], wiring: Wiring, engine: sa.Engine | AsyncEngine
) -> Iterator[None]:
    """Make the application and all its sessions use this engine instead of their own."""
    own_engine = wiring.engine
    sync_engine = sync_engine_of(engine)
    if root_engine(sync_engine) is root_engine(own_engine):
        yield
        return
    accept_unprepared_sqlite(sync_engine)  # the suite may have begun a transaction on it
    store = SqlAlchemyOutboxStore(
        sync_engine, wiring.store.table, horizon=wiring.store.horizon, archive=wiring.store.archive
    )
    if wiring.store.mode is not OutboxMode.RELAY:
        store.mode = OutboxMode.SWITCHING  # SQLite accepts it only after the store's creation
    store.largest_record_bytes = wiring.store.largest_record_bytes
    async_engine = engine if isinstance(engine, AsyncEngine) else None
    with contextlib.ExitStack() as stack:
        stack.callback(store.close)
        # Sessions, timers and operations hold the store itself, so it cannot be replaced.
        stack.enter_context(_assigned(wiring.store, **attrs.asdict(store, recurse=False)))
        stack.enter_context(_assigned(wiring, engine=sync_engine, async_engine=async_engine))
        stack.enter_context(_assigned(app, engine=engine))
        location = TableLocation(sync_engine, wiring.timers.tables.timers)
        stack.enter_context(_assigned(wiring.timers, _location=location))
        holder = outbox_holder(sync_engine)
        stack.callback(setattr, holder, _ATTACHMENT, getattr(holder, _ATTACHMENT, None))
        wiring.outbox.attach(engine)
        stack.enter_context(sessions_redirected(own_engine, sync_engine))
        yield


def lost_events_reported() -> contextlib.AbstractContextManager[None]:
    """Warn of events in a session without an outbox, even if its transaction is rolled back."""

    def check(session: Session, *_: object) -> None:
        if isinstance(session, OutboxSession) or session.info.get(HANDLES_EVENTS):
            return
        for instance in session:
            if isinstance(instance, AggregateRoot) and instance.triggered_events:
                message = (
                    f"the events of {type(instance).__qualname__} are not stored, because its "
                    "session has no outbox: if the tests have their own engine, call "
                    "outbox_tester(app, engine=...) before the session's transaction begins"
                )
                warnings.warn(message, RuntimeWarning, stacklevel=1)
                return

    return listening_to_sessions({"before_flush": check, "before_commit": check})


@contextlib.contextmanager
def _assigned(target: object, **values: object) -> Iterator[None]:
    """Set attributes for a block, without validating each against the others' old values."""
    previous = {name: getattr(target, name) for name in values}
    for name, value in values.items():
        object.__setattr__(target, name, value)
    try:
        yield
    finally:
        for name, value in previous.items():
            object.__setattr__(target, name, value)
