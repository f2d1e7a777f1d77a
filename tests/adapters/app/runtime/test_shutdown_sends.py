"""A shutdown waits for the relay to send this process's rows, and for no other rows."""

import threading
import time

import pytest

from pragmatic_ddd.ports.outbox_message import Delivered, FailedTry
from pragmatic_ddd_sqlalchemy.store.internals import StoreInternals
from tests.adapters.app import shop
from tests.adapters.app.runtime.test_bulks import broker_that, bulk, commit, eager_of
from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    Step,
    an_app,
    on_every_database,
    rows,
)
from tests.support.script import run_program

SETTINGS = {"outbox.poll-interval": "1h", "outbox.eager.shutdown-timeout": PATIENCE}


def unsent(database):
    query = "SELECT aggregate_id FROM outbox_message WHERE status <> 'SENT' ORDER BY id"
    return [aggregate for (aggregate,) in rows(database, query)]


def seconds_to_shut_down(app):
    began_at = time.monotonic()
    app.shutdown()
    return time.monotonic() - began_at


def test_it_sends_the_commits_that_did_not_fit_the_queue(new_engine, database):
    settings = SETTINGS | {"outbox.eager.queue-size": 1, "outbox.batch-size": 1}
    app = an_app(new_engine(), settings)
    app.subscriber("ship", event_type=Step)(lambda _: None)

    with app:
        commit(app, *bulk("order", 10))

    assert not unsent(database)


def test_it_sends_the_rows_that_were_claimed_on_insert_and_then_released(tmp_path):
    # The only worker is too slow for the grace period, so it releases the later rows.
    settings = SETTINGS | {
        "outbox.eager.workers": 1,
        "outbox.grace": "3s",
    }
    slow_broker = broker_that(lambda _: time.sleep(0.25))
    with shop.database("sqlite", tmp_path) as engine:
        app = shop.an_app(engine, settings=settings, event_manager=slow_broker)

        with app:
            for order_id in range(18):
                with app.session() as session, session.begin():
                    session.add(shop.Order(id=order_id).pay(5))

        assert set(shop.column(engine, "SELECT status FROM outbox_message")) == {"SENT"}


def test_it_does_not_wait_while_another_writer_keeps_the_relay_busy(new_engine, database):
    importer = an_app(new_engine(), roles=[])

    def import_another(aggregate):
        if aggregate == "imported":
            commit(importer, "imported")

    app = an_app(new_engine(), SETTINGS, event_manager=broker_that(import_another))
    commit(importer, "imported")
    with app:
        commit(app, *bulk("order"))

        assert seconds_to_shut_down(app) < PATIENCE.total_seconds()

    assert set(unsent(database)) <= {"imported"}


def test_it_does_not_wait_for_a_row_behind_that_of_another_process(new_engine, database):
    other = an_app(new_engine(), roles=[])
    app = an_app(new_engine(), SETTINGS)
    app.subscriber("ship", event_type=Step)(lambda _: None)
    commit(other, "shared")
    other.store.claim_pending(batch_size=1, lease=HOUR)

    with app:
        commit(app, "shared", *bulk("order"))

        assert seconds_to_shut_down(app) < PATIENCE.total_seconds()

    assert unsent(database) == ["shared", "shared"]


def test_it_does_not_wait_for_its_row_that_another_relay_has_claimed(new_engine, database):
    other = an_app(new_engine(), roles=[])
    may_continue = threading.Event()
    held_broker = broker_that(lambda _: may_continue.wait(PATIENCE.total_seconds()))
    app = an_app(new_engine(), SETTINGS | {"outbox.batch-size": 1}, event_manager=held_broker)

    with app:
        commit(app, *bulk("order"))
        (stolen,) = other.store.claim_pending(batch_size=1, lease=HOUR)
        may_continue.set()

        assert seconds_to_shut_down(app) < PATIENCE.total_seconds()

    assert unsent(database) == [stolen.message.aggregate_id]


def test_a_query_that_hangs_does_not_outlast_the_timeout(new_engine, monkeypatch):
    may_return = threading.Event()
    monkeypatch.setattr(
        StoreInternals, "has_sendable", lambda *_: not may_return.wait(PATIENCE.total_seconds())
    )
    app = an_app(new_engine(), SETTINGS | {"outbox.eager.shutdown-timeout": "100ms"})
    app.subscriber("ship", event_type=Step)(lambda _: None)

    with app:
        commit(app, *bulk("order"))
        seconds = seconds_to_shut_down(eager_of(app))
        may_return.set()

    assert seconds < PATIENCE.total_seconds()


@on_every_database
def test_a_row_is_sendable_unless_it_is_sent_has_failed_or_is_behind_another(new_engine):
    writer = an_app(new_engine(), roles=[])
    store = writer.store
    commit(writer, "sent", "retried", "dead", "claimed")
    sent, retried, dead, _ = store.claim_pending(batch_size=4, lease=HOUR)
    store.mark_sent([Delivered(claimed=sent, receipt="")])
    store.retry_later([FailedTry(claimed=retried, error="", counted=False, retry_in=HOUR)])
    store.mark_failed([FailedTry(claimed=dead, error="", counted=True, retry_in=HOUR)])
    commit(writer, "sent", "retried", "dead", "claimed", "new", "new")

    stored = rows(writer.engine, "SELECT id FROM outbox_message ORDER BY id")
    is_sendable = [store.internals.has_sendable([row_id]) for (row_id,) in stored]

    store.close()
    assert is_sendable[:4] == [False, False, False, True]
    assert is_sendable[4:] == [True, False, False, False, True, False]


@pytest.mark.extended
def test_the_exit_flushes_a_file_that_a_module_has_left_open(tmp_path):
    done = run_program(
        "tests.adapters.app.runtime.programs.open_file:export_an_order", cwd=tmp_path
    )

    assert done.returncode == 0, done.stderr
    assert (tmp_path / "export.csv").read_text() == "order 7"
