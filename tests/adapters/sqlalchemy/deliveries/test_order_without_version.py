"""Events without a version keep their commit order if each transaction locks the row."""

import contextlib
import contextvars
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import EventPublishError, EventUnconfirmedError
from pragmatic_ddd_app import record_event
from pragmatic_ddd_local.durable_event_manager import DurableEventManager
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.databases import age_rows
from tests.support.durable.service import (
    PATIENCE,
    Note,
    Step,
    an_app,
    notes,
    on_every_database,
    on_servers,
    rows,
)
from tests.support.waiting import wait_for

_EVENT_COUNT = 16
_UNCONFIRMED = 2
_HANGING = 4
_FAILING = 10
_SETTINGS = {
    "outbox.backoff-base": "10ms",
    "outbox.backoff-cap": "50ms",
    "outbox.max-attempts": 1000,
    "durable.poll-interval": "50ms",
}


class FaultyTransport:
    """Loses one confirmation, outlasts one lease, and keeps failing one event.

    Attributes:
        arrived: The number of each event that got through, including duplicates.
        failures: How often the failing event was sent after all its successors were committed.
    """

    def __init__(self, app, database, monkeypatch):
        self.arrived = []
        self.failures = 0
        self._app = app
        self._database = database
        self._has_hung = False
        publish = DurableEventManager.publish_stored

        def publish_stored(manager, message):
            # Like a broker, it has no access to the claims, so a confirmation can get lost.
            return self._send(message, lambda: contextvars.Context().run(publish, manager, message))

        def publish_runs(manager, runs):
            return [list(_until_failure(manager, run)) for run in runs]

        monkeypatch.setattr(DurableEventManager, "publish_stored", publish_stored)
        monkeypatch.setattr(DurableEventManager, "publish_runs", publish_runs)
        monkeypatch.setattr(SqlAlchemyDeliveryStore, "can_copy", False)  # a copy has no transport

    def _send(self, message, deliver):
        number = int(self._app.outbox.encoding.decode(message).label)
        if number == _FAILING and self.failures < 3:
            self.failures += self._committed() == _EVENT_COUNT
            raise EventPublishError(message.message_id, "test", "failed")
        if number == _HANGING and not self._has_hung:
            self._has_hung = True
            self._hang_until_taken_over()
        receipt = deliver()
        self.arrived.append(number)
        if number == _UNCONFIRMED and self.arrived.count(number) == 1:
            raise EventUnconfirmedError(message.message_id, "test", "no response")
        return receipt

    def _hang_until_taken_over(self):
        seconds = PATIENCE.total_seconds()
        wait_for(lambda: self._committed() > _HANGING + 2, seconds, "some successors")
        with self._database.begin() as connection:
            age_rows(connection, self._app.store.table, ["due_at"], PATIENCE * 10)
        wait_for(lambda: _HANGING + 1 in self.arrived, seconds, "the takeover")

    def _committed(self):
        return int(notes(self._database)[0])


def _until_failure(manager, run):
    try:
        for message in run:
            yield manager.publish_stored(message)
    except EventPublishError as error:
        yield error


@on_every_database
def test_commit_order_survives_failed_sends_expired_leases_and_duplicates(
    new_engine, database, monkeypatch
):
    apps = [an_app(new_engine(), _SETTINGS) for _ in range(2)]
    transport = FaultyTransport(apps[0], database, monkeypatch)
    handled = []
    with apps[0].session() as session, session.begin():
        session.add(Note(id=1, label="0"))

    def count(index):
        with apps[index % 2].session() as session, session.begin():
            # A write takes the lock on every database, but SQLite has no FOR UPDATE.
            session.execute(sa.update(Note).values(label=Note.label))
            note = session.get_one(Note, 1)
            note.label = str(int(note.label) + 1)
            record_event(session, note, Step(aggregate_id=1, label=note.label))

    with contextlib.ExitStack() as stack:
        for app in apps:
            app.subscriber("journal", event_type=Step, concurrency=2)(handled.append)
            stack.enter_context(app)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(count, range(_EVENT_COUNT)))
        wait_for(lambda: len(handled) >= _EVENT_COUNT, PATIENCE.total_seconds(), "all events")
        assert all(app.wait_until_idle(PATIENCE) for app in apps)

    in_order = list(range(1, _EVENT_COUNT + 1))
    duplicates = {number for number, copies in Counter(transport.arrived).items() if copies > 1}
    assert duplicates >= {_UNCONFIRMED, _HANGING}
    assert rows(database, "SELECT max(failures) FROM outbox_message")[0][0] > 0
    assert list(dict.fromkeys(transport.arrived)) == in_order
    assert [int(event.label) for event in handled] == in_order


def _update(session, note):
    note.label = "changed"


def _delete(session, note):
    session.delete(note)


def _lock(session, note):
    session.refresh(note, with_for_update=True)


@on_servers
@pytest.mark.parametrize("touch", [_update, _delete, _lock])
def test_a_row_lock_orders_the_events_by_commit(new_engine, database, touch):
    """The later transaction records its event first, and reaches the row only in its commit."""
    first_app, second_app = (an_app(new_engine(), roles=[]) for _ in range(2))
    with first_app.session() as session, session.begin():
        session.add(Note(id=1, label=""))
    events = [Step(aggregate_id=1, label=label) for label in ("first", "second")]
    is_blocked = threading.Event()

    @sa.event.listens_for(second_app.engine, "before_cursor_execute")
    def note_statement(_connection, _cursor, statement, *_):
        if "notes" in statement and ("FOR UPDATE" in statement or "SELECT" not in statement):
            is_blocked.set()

    def commit_second(session):
        note = session.get_one(Note, 1)
        record_event(session, note, events[1])
        touch(session, note)
        session.commit()

    with ThreadPoolExecutor(1) as pool, second_app.session() as second:
        with first_app.session() as first, first.begin():
            note = first.get_one(Note, 1, with_for_update=True)
            committing = pool.submit(commit_second, second)
            assert is_blocked.wait(PATIENCE.total_seconds())
            record_event(first, note, events[0])
        committing.result()

    stored = rows(database, "SELECT message_id FROM outbox_message ORDER BY id")
    assert stored == [(event.event_id,) for event in events]
