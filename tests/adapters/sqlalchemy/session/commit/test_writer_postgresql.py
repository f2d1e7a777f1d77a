"""Commits on PostgreSQL with psycopg, with and without prepared statements."""

import contextlib
import enum
import importlib.metadata
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from pragmatic_ddd.errors import OutboxStoreError
from tests.support.sqlalchemy.models import (
    Order,
    OrderPaid,
    line_table,
    metadata,
    order_table,
    outbox_message,
)
from tests.support.sqlalchemy.shop import Shop, shop_on

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture(params=[False, True], ids=["unprepared", "prepared"])
def shop(request: pytest.FixtureRequest) -> Iterator[Shop]:
    """A shop whose connection either has or has not prepared the INSERT."""
    with shop_on("postgresql") as shop:
        threshold = 0 if request.param else None

        def prepare_at_once(connection: psycopg.Connection[object], _: object) -> None:
            connection.prepare_threshold = threshold

        sa.event.listen(shop.engine, "connect", prepare_at_once)
        shop.engine.dispose()
        shop.place("o1")
        yield shop
        metadata.drop_all(
            shop.engine, [line_table, order_table, outbox_message]
        )  # tests alter them


def test_a_later_listener_that_fails_leaves_nothing(shop: Shop) -> None:
    def refuse(_: Session) -> None:
        raise LookupError

    sa.event.listen(shop.sessions, "before_commit", refuse)
    with pytest.raises(LookupError), shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    sa.event.remove(shop.sessions, "before_commit", refuse)

    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    assert shop.rows() == ["order.placed", "order.paid"]


def test_a_rejected_insert_stores_nothing_and_the_connection_stays_usable(shop: Shop) -> None:
    with shop.engine.connect() as connection:
        message_id = connection.scalars(sa.select(outbox_message.c.message_id)).one()
    with shop.sessions() as session:
        order = session.get_one(Order, "o1")
        order.pay()
        order.collect_event(OrderPaid(aggregate_id="o1", event_id=message_id))
        with pytest.raises(OutboxStoreError, match="UniqueViolation"):
            session.commit()

    assert shop.rows() == ["order.placed"]
    assert shop.orders() == {"o1": (False, 1)}
    assert shop.eager.cancelled == shop.eager.reserved[-1:]


def test_a_commit_that_the_server_rejects_leaves_nothing(shop: Shop) -> None:
    with shop.engine.begin() as connection:
        connection.execute(
            sa.text(
                f"ALTER TABLE {order_table} ADD COLUMN twin text, "
                f"ADD CONSTRAINT twin UNIQUE (twin) DEFERRABLE INITIALLY DEFERRED"
            )
        )
        connection.execute(
            sa.text(
                f"INSERT INTO {order_table} (id, paid, version, twin) VALUES ('o2', false, 1, 'x')"
            )
        )
    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.execute(sa.text(f"UPDATE {order_table} SET twin = 'x' WHERE id = 'o1'"))
        with pytest.raises(IntegrityError, match="twin"):
            session.commit()

    assert shop.rows() == ["order.placed"]
    assert shop.eager.cancelled == shop.eager.reserved[-1:]


def test_a_connection_that_is_lost_before_the_commit_is_replaced(shop: Shop) -> None:
    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()
        backend = session.scalar(sa.text("SELECT pg_backend_pid()"))
        with shop.engine.connect() as other:
            other.execute(sa.text(f"SELECT pg_terminate_backend({backend}, 5000)"))
        with pytest.raises(sa.exc.OperationalError) as raised:
            session.commit()

    assert raised.value.connection_invalidated
    assert isinstance(raised.value, OutboxStoreError)
    assert shop.rows() == ["order.placed"]
    assert shop.eager.cancelled == shop.eager.reserved[-1:]
    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    assert shop.rows() == ["order.placed", "order.paid"]


def is_prepared(shop: Shop) -> bool:
    with shop.engine.connect() as connection:
        threshold: object = connection.connection.driver_connection.prepare_threshold  # type: ignore[union-attr]
    return threshold == 0


@pytest.mark.skipif(
    importlib.metadata.version("psycopg").startswith("3.2."),
    reason="psycopg 3.2.3 does not notice DISCARD ALL; the retry that it takes is tested below",
)
def test_prepared_statements_dropped_by_the_server_are_not_reused(shop: Shop) -> None:
    with shop.engine.connect() as connection:
        connection.execution_options(isolation_level="AUTOCOMMIT")
        connection.execute(sa.text("DISCARD ALL"))

    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()

    assert shop.rows() == ["order.placed", "order.paid"]


def record(shop: Shop, **options: object) -> None:
    """Record an event, and nothing else, in a transaction with these options."""
    with shop.sessions.begin() as session:
        session.connection(execution_options=options)
        shop.outbox.recorder(session).record("order", "o1", OrderPaid(aggregate_id="o1"))


def test_a_read_only_transaction_rejects_a_recorded_event(shop: Shop) -> None:
    record(shop)
    with pytest.raises(OutboxStoreError, match="read-only"):
        record(shop, postgresql_readonly=True)

    assert shop.rows() == ["order.placed", "order.paid"]


def test_a_recorded_event_is_stored_at_the_requested_isolation_level(
    shop: Shop,
) -> None:
    with shop.engine.begin() as connection:
        connection.execute(
            sa.text(
                f"ALTER TABLE {outbox_message} ADD CONSTRAINT level CHECK "
                "(id = 1 OR current_setting('transaction_isolation') = 'serializable')"
            )
        )
    record(shop, isolation_level="SERIALIZABLE")
    record(shop, isolation_level="SERIALIZABLE")

    assert shop.rows() == ["order.placed", "order.paid", "order.paid"]


def test_a_session_with_another_client_encoding_stores_text_unchanged(shop: Shop) -> None:
    with shop.sessions.begin() as session:
        session.execute(sa.text("SET LOCAL client_encoding TO 'LATIN1'"))
        session.add(Order.place("köln"))

    with shop.engine.connect() as connection:
        ids = connection.scalars(sa.text(f"SELECT aggregate_id FROM {outbox_message} ORDER BY id"))
        assert ids.all() == ["o1", "köln"]


class Kind(str, enum.Enum):  # noqa: UP042  # a StrEnum says its value
    """A string whose ``str()`` differs from its value."""

    ORDER = "shop.order"


def test_a_str_subclass_is_stored_as_its_string_value(shop: Shop) -> None:
    for _ in range(2):
        with shop.sessions.begin() as session:
            shop.outbox.recorder(session).record(Kind.ORDER, "o2", OrderPaid(aggregate_id="o2"))
            session.connection().execute(sa.text("SELECT 1"))

    with shop.engine.connect() as connection:
        types = connection.scalars(
            sa.text(f"SELECT aggregate_type FROM {outbox_message} ORDER BY id OFFSET 1")
        )
        assert types.all() == ["shop.order"] * 2


@pytest.mark.parametrize(
    "statement",
    ["DEALLOCATE ALL", f"ALTER TABLE {outbox_message} ALTER id TYPE integer"],
    ids=["deallocated", "altered"],
)
def test_a_missing_prepared_statement_is_a_retryable_error(shop: Shop, statement: str) -> None:
    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()
        driver_connection: Any = session.connection().connection.driver_connection
        driver_connection.pgconn.exec_(statement.encode())  # unseen by psycopg
        if is_prepared(shop):
            with pytest.raises(OutboxStoreError) as refused:
                session.commit()
            assert refused.value.retryable
        else:
            session.commit()
            return

    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    assert shop.rows() == ["order.placed", "order.paid"]


@pytest.mark.parametrize("wait", range(1, 7))
def test_ctrl_c_at_any_wait_for_the_server_propagates_and_leaves_no_broken_connection(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, wait: int
) -> None:
    """Python runs signal handlers on function entry, when psycopg may still be waiting."""
    waits, original = 0, psycopg.Connection.wait

    def interrupted(connection: psycopg.Connection[object], *arguments: Any) -> object:  # noqa: ANN401
        nonlocal waits
        waits += 1
        if waits == wait:
            signal.raise_signal(signal.SIGINT)
        return original(connection, *arguments)

    with shop.sessions() as session:
        session.get_one(Order, "o1").pay()
        session.flush()
        with monkeypatch.context() as patch, contextlib.suppress(KeyboardInterrupt):
            patch.setattr(psycopg.Connection, "wait", interrupted)
            session.commit()
            assert waits < wait, "Ctrl-C is not to be swallowed"

    stored = shop.rows()
    assert stored in (["order.placed"], ["order.placed", "order.paid"])
    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    assert shop.rows() == [*stored, "order.paid"]


def test_ctrl_c_during_a_statement_leaves_the_connection_usable_or_closed(
    shop: Shop,
) -> None:
    with shop.engine.connect() as holder, shop.sessions() as session:
        holder.execute(sa.text(f"LOCK TABLE {outbox_message} IN ACCESS EXCLUSIVE MODE"))
        session.get_one(Order, "o1").pay()
        waits = sa.text(
            "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = "
            f"'{outbox_message}'::regclass"
        )

        def interrupt() -> None:
            with shop.engine.connect() as watcher:
                deadline = time.monotonic() + 20
                while not watcher.scalar(waits) and time.monotonic() < deadline:
                    watcher.rollback()
            os.kill(os.getpid(), signal.SIGINT)

        thread = threading.Thread(target=interrupt)
        thread.start()
        with pytest.raises(KeyboardInterrupt):
            session.commit()
        thread.join()
        holder.rollback()

    assert shop.rows() == ["order.placed"]
    with shop.sessions.begin() as session:
        session.get_one(Order, "o1").pay()
    assert shop.rows() == ["order.placed", "order.paid"]


def test_commit_can_be_called_again_after_a_later_listener_has_failed(shop):
    failures = [LookupError()]

    def fail_once(_):
        if failures:
            raise failures.pop()

    with shop.sessions() as session:
        sa.event.listen(session, "before_commit", fail_once)
        session.get_one(Order, "o1").pay()
        with pytest.raises(LookupError):
            session.commit()
        session.commit()

    assert shop.rows() == ["order.placed", "order.paid"]
    assert shop.eager.announced_types == ["test.order.paid"]
