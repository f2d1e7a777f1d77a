"""Database outages use no attempts, but a sender that crashes does."""

import contextlib

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.outbox import OutboxRelay, OutboxRelayConfig
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import Delivered, OutboxStatus, Reservation
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.connections import outages
from tests.services.disposable import disposable
from tests.support.databases import EVERY_DATABASE, outbox_database
from tests.support.outbox_builders import a_message, eventually, seconds
from tests.support.sqlalchemy.claims import a_job_without_key
from tests.support.sqlalchemy.gated_store import behind_a_gate
from tests.support.sqlalchemy.outboxes import engine_of

_LEASE = seconds(600)


@pytest.fixture(params=EVERY_DATABASE[1:])
def outbox(request, tmp_path):
    with outbox_database(engine_of(request.param, tmp_path)) as database:
        yield database


def claim(store):
    return store.claim_pending(batch_size=10, lease=_LEASE)


def attempts(outbox, message):
    return outbox.store().find(message.message_id).attempts


@contextlib.contextmanager
def losing_the_commit_response(gate, engine):
    """Let the server commit the block's first transaction, and cut the connection."""
    with contextlib.ExitStack() as stack:

        def cut(_connection):
            stack.enter_context(gate.answering(at_most_bytes=0))

        sa.event.listen(engine, "commit", cut, once=True)
        with pytest.raises((OutboxStoreError, sa.exc.DBAPIError)):
            yield


@pytest.mark.parametrize("path", ["relay", "eager"])
def test_a_claim_whose_commit_response_is_lost_is_released(outbox, path):
    (stored,) = outbox.store().store([a_message()])
    with behind_a_gate(outbox) as (gate, store):
        store.check_may_send()

        def claim_on_path():
            return claim(store) if path == "relay" else store.claim([stored.id], lease=_LEASE)

        with losing_the_commit_response(gate, store.engine):
            claim_on_path()
        assert outbox.store().backlog().processing == 1

        (claimed,) = claim_on_path()

    assert (claimed.attempts, claimed.taken_over) == (0, False)


def test_takeovers_that_no_process_receives_use_no_attempts(outbox):
    direct, message = outbox.store(), a_message()
    direct.store([message])
    claim(direct)
    for _ in range(3):  # a new process each time, as with `run --once`
        outbox.pass_time(_LEASE)
        with behind_a_gate(outbox) as (gate, store):
            store.check_may_send()
            with losing_the_commit_response(gate, store.engine):
                claim(store)

    assert attempts(outbox, message) == 0


@pytest.mark.parametrize("failing_call", ["claim_pending", "mark_sent"])
def test_a_lease_that_expired_during_an_outage_uses_no_attempt(outbox, failing_call):
    direct, message = outbox.store(), a_message()
    direct.store([message])
    (held,) = claim(direct)
    with behind_a_gate(outbox) as (gate, store):
        calls = {
            "claim_pending": lambda: claim(store),
            "mark_sent": lambda: store.mark_sent([Delivered(claimed=held, receipt="1")]),
        }
        with gate.shut(), pytest.raises(OutboxStoreError):
            calls[failing_call]()
        outbox.pass_time(_LEASE)

        (claimed,) = claim(store)

    assert (claimed.attempts, claimed.taken_over) == (0, True)
    assert attempts(outbox, message) == 0


def test_a_row_claimed_on_insert_uses_no_attempt_if_the_writer_loses_its_commit(outbox):
    reservation = Reservation(claim_token="eager", grace=_LEASE)
    with behind_a_gate(outbox, isolation_level="READ COMMITTED") as (gate, store):
        with losing_the_commit_response(gate, store.engine), store.engine.begin() as connection:
            store.store_in(connection, [a_job_without_key()], reservation)
        outbox.pass_time(_LEASE)

        (claimed,) = claim(store)

    assert (claimed.attempts, claimed.taken_over) == (0, True)


def test_expired_leases_use_attempts_again_long_after_an_outage(outbox, monkeypatch):
    direct, message = outbox.store(), a_message()
    direct.store([message])
    claim(direct)
    with behind_a_gate(outbox) as (gate, store):
        with monkeypatch.context() as patch, gate.shut():
            long_ago = outages.monotonic() - 3 * _LEASE.total_seconds()
            patch.setattr(outages, "monotonic", lambda: long_ago)
            with pytest.raises(OutboxStoreError):
                claim(store)
        outbox.pass_time(_LEASE)

        (claimed,) = claim(store)

    assert claimed.attempts == attempts(outbox, message) == 1


@pytest.mark.slow
@pytest.mark.service("postgresql")
def test_losing_the_synchronous_standby_uses_no_attempts(tmp_path):
    config = OutboxRelayConfig(store_timeout=seconds(2), lease=_LEASE, max_attempts=1)
    with disposable("postgresql-cdc", tmp_path / "postgresql") as server:
        url = sa.make_url(server.url).set(drivername="postgresql+psycopg")
        admin = sa.create_engine(url, isolation_level="AUTOCOMMIT", poolclass=sa.NullPool)

        def query(statement):
            with admin.connect() as connection:
                result = connection.exec_driver_sql(statement)
                return result.scalar() if result.returns_rows else None

        def require_standby(name):
            query(f"ALTER SYSTEM SET synchronous_standby_names = '{name}'")
            query("SELECT pg_reload_conf()")
            eventually(lambda: query("SHOW synchronous_standby_names") == name)

        with outbox_database(sa.create_engine(url)) as outbox:
            store, message, publisher = outbox.store(), a_message(), ScriptedPublisher()
            store.store([message])
            relay = OutboxRelay(store=store, publisher=publisher, config=config)
            local = sa.create_engine(
                url, connect_args={"options": "-c synchronous_commit=local"}, poolclass=sa.NullPool
            )
            require_standby("gone")
            try:
                for _ in range(3):
                    with pytest.raises(OutboxStoreError):
                        relay.run_once()
                    attrs.evolve(outbox, engine=local).pass_time(_LEASE)
            finally:
                require_standby("")
            eventually(lambda: relay.run_once().claimed)

            entry = SqlAlchemyOutboxStore(local, outbox.table).find(message.message_id)

    assert (entry.status, entry.attempts) == (OutboxStatus.SENT, 0)
    assert publisher.delivered == [message]
