"""After a batch has timed out, later batches are smaller, so that few events repeat."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.durable import batch_limit
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app import Retry
from tests.adapters.app.handlers.test_handler_timeouts import has_abandoned_handler
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Note,
    Step,
    notes,
    on_every_database,
    publish,
    states,
)
from tests.support.waiting import eventually


def wait_until_abandoned():
    current_call.get().settled.result(PATIENCE.total_seconds())


def store_backlog(app, database, labels):
    """Store all events before the first claim, so that the batches are full."""
    with app:
        app.subscribers.named("mail").pause()
        publish(app, " ".join(labels))
        eventually(lambda: len(states(database)) == len(labels))
    app.subscribers.named("mail").resume()


@pytest.mark.parametrize(
    ("capacity", "too_large"),
    [
        pytest.param(4, [8], marks=pytest.mark.slow),
        (2, [8, 4]),
        pytest.param(1, [8, 4, 2], marks=pytest.mark.slow),
    ],
)
def test_a_size_that_has_timed_out_is_not_tried_again(
    capacity, too_large, *, app, database, time_out
):
    timed_out = []
    sent = []

    @app.subscriber("mail", batch_size=8, timeout=HOUR)
    def send(events: list[Step]):
        if len(events) > capacity:
            timed_out.append(len(events))
            time_out()
            wait_until_abandoned()
        else:
            sent.extend(event.label for event in events)

    labels = [f"a{number}" for number in range(24)]
    store_backlog(app, database, labels)
    with app:
        eventually(lambda: len(sent) == len(labels))

    assert timed_out == too_large
    assert sent == labels


@pytest.mark.slow
def test_batches_return_to_their_size_once_the_handler_is_fast(
    app, database, time_out, monkeypatch
):
    monkeypatch.setattr(batch_limit, "_HOLD_SECONDS", 0)
    sizes = []

    @app.subscriber("mail", batch_size=4, timeout=HOUR)
    def send(events: list[Step]):
        sizes.append(len(events))
        if len(sizes) == 1:
            time_out()
            wait_until_abandoned()

    store_backlog(app, database, [f"a{number}" for number in range(12)])
    with app:
        eventually(lambda: states(database) == [("DONE", 0)] * 12)

    assert sizes[:3] == [4, 1, 2]
    assert 4 in sizes[3:]


def test_a_failure_other_than_a_timeout_keeps_the_size(app, database):
    sizes = []

    @app.subscriber("mail", batch_size=4, timeout=HOUR)
    def send(events: list[Step]):
        sizes.append(len(events))
        if len(sizes) == 1:
            raise ConnectionError

    store_backlog(app, database, [f"a{number}" for number in range(8)])
    with app:
        assert app.wait_until_idle(PATIENCE)

    assert sizes == [4, 2, 2, 4]


@on_every_database
@pytest.mark.parametrize("is_committed", [True, False], ids=["committed", "rolled back"])
def test_a_batch_that_times_out_during_commit_is_repeated_only_if_it_was_rolled_back(
    is_committed, *, app, database, time_out, wake, monkeypatch
):
    labels = ["a1", "a2", "b1", "b2"]
    batches = []
    dialect = app.engine.dialect
    do_commit = dialect.do_commit

    def commit_without_response(connection):
        """The first batch's ``COMMIT`` hangs, after or before it has reached the database."""
        if current_call.get() is None or len(batches) > 1:
            do_commit(connection)
            return
        if is_committed:
            do_commit(connection)
        else:
            dialect.do_rollback(connection)
        time_out()
        wake.wait(PATIENCE.total_seconds())

    @app.subscriber("mail", batch_size=4, timeout=HOUR, retry=Retry(attempts=1))
    def send(events: list[Step], session: orm.Session):
        # Before the first use of the session, which would notice that the events are DONE.
        batches.append([event.label for event in events])
        for event in events:
            session.execute(sa.insert(Note).values(label=event.label))

    store_backlog(app, database, labels)
    monkeypatch.setattr(dialect, "do_commit", commit_without_response)
    with app:
        eventually(lambda: has_abandoned_handler(app))
        wake.set()
        eventually(lambda: states(database) == [("DONE", 0)] * 4)
        assert app.wait_until_idle(PATIENCE)
        eventually(lambda: not has_abandoned_handler(app))

    first, *repeated = batches
    # The two aggregates may be stored, and so be claimed, in either order.
    assert first in (labels, ["b1", "b2", "a1", "a2"])
    assert sorted(label for batch in repeated for label in batch) == (
        [] if is_committed else labels
    )
    assert sorted(notes(database)) == labels
