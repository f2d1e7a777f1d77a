"""A service whose read model keeps one row for each event that it has applied."""

import datetime as dt
import threading

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_sqlalchemy import (
    durable_tables,
    outbox_archive_table,
    outbox_table,
    read_model_table,
)
from pragmatic_ddd_sqlalchemy.read_models.loader import Loader
from tests.support.durable.service import HOUR, PATIENCE, Step, an_app, change, publish


class Base(orm.DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "notes"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    label: orm.Mapped[str] = orm.mapped_column(sa.String(40))


TOTALS = sa.Table("totals", Base.metadata, sa.Column("amount", sa.Integer))
OUTBOX = outbox_table(Base.metadata)
ARCHIVE = outbox_archive_table(Base.metadata)
TABLES = durable_tables(Base.metadata)
STATES = read_model_table(Base.metadata)
LONG_AGO = dt.datetime(2020, 1, 1, tzinfo=dt.UTC)


def add_note(event: Step, session: orm.Session) -> None:
    session.add(Note(label=event.label))


def service(engine, handler=add_note, settings=None, **options):
    """Return the application; without a handler, its release before the read model."""
    app = an_app(engine, settings, metadata=Base.metadata, archive=True)
    app.subscriber("mail", event_type=Step)(lambda _: None)
    if handler is not None:
        app.read_model("journal", tables=[Note], **options)(handler)
    return app


def run(app, labels="", kind=Step):
    """Publish events, and run the application until it has nothing left to do."""
    with app:
        publish(app, labels, kind)
        assert app.wait_until_idle(PATIENCE)


def store_live(app, labels=""):
    """Register the read model and store events for it, as another subscriber's worker does."""
    app.start(subscribers=["mail"])
    try:
        publish(app, labels)
        assert app.wait_until_idle(PATIENCE)
    finally:
        app.shutdown()


def archive(app):
    change(app.engine, OUTBOX, OUTBOX.c.status == "SENT", sent_at=LONG_AGO)
    assert app.store.purge(older_than=HOUR)
    app.store.close()


class Pauses(threading.Event):
    """A loader's stop signal, which calls a function wherever the loader would wait."""

    def __init__(self, on_pause):
        super().__init__()
        self.on_pause = on_pause

    def wait(self, timeout=None):
        return self.on_pause() is True


def a_loader(app, transactions, on_pause=lambda: None, lease=HOUR):
    return Loader(
        model=app._subscriptions.read_models()["journal"],
        transactions=transactions,
        long_transactions=transactions,
        lease=lease,
        stop=Pauses(on_pause),
    )
