"""Direct access to the tables: reading their contents, passing time and restoring a backup."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import durable_tables
from tests.model.durable.reference import Delivery, Reference
from tests.model.durable.system import EFFECTS, HOUR, Base, Checkout
from tests.support.databases import age_rows

Backup = dict[sa.Table, list[dict[str, object]]]

_TABLES = durable_tables(Base.metadata)
_RESET_IDS = {
    "sqlite": "UPDATE sqlite_sequence SET seq = {next_id} - 1 WHERE name = 'durable_delivery'",
    "postgresql": "SELECT setval('durable_delivery_id_seq', {next_id}, false)",
    "mysql": "ALTER TABLE durable_delivery AUTO_INCREMENT = {next_id}",
}


def message_id_for(number: int) -> str:
    """Return an id that sorts by time, as the library's own ids do."""
    return f"{number:06}"


def job_id_for(number: int) -> str:
    """Return a UUIDv7 from the future, because a job with an old id passes the sender."""
    return f"0fff0000-0000-7000-8000-{number:012}"


class Database:
    def __init__(self, engine: sa.Engine) -> None:
        self._engine = engine
        Base.metadata.create_all(engine)

    def pass_time(self, hours: int) -> None:
        with self._engine.begin() as connection:
            for table in _TABLES:
                columns = [column.name for column in table.c if column.name.endswith("_at")]
                age_rows(connection, table, columns, hours * HOUR)

    def back_up(self) -> Backup:
        return {
            table: [row._asdict() for row in self._rows(sa.select(table))]
            for table in Base.metadata.sorted_tables
        }

    def restore(self, backup: Backup) -> None:
        """Replace all rows. As after a failover, the ids of lost deliveries are used again."""
        with self._engine.begin() as connection:
            for table in Base.metadata.sorted_tables:
                connection.execute(sa.delete(table))
                if rows := backup.get(table):
                    connection.execute(sa.insert(table), rows)
            last_id = connection.scalar(sa.select(sa.func.max(_TABLES.deliveries.c.id))) or 0
            reset = _RESET_IDS[connection.dialect.name]
            connection.exec_driver_sql(reset.format(next_id=last_id + 1))

    def stored_id(self, delivery: Delivery) -> str:
        """Return the message id that an operator sees."""
        rows = self._rows(sa.select(_TABLES.deliveries).filter_by(subscriber=delivery.subscriber))
        return next(row.message_id for row in rows if _event_number(row) == delivery.event.number)

    def queues(self) -> list[sa.Row]:
        return self._rows(sa.select(_TABLES.queues))

    def assert_matches(self, reference: Reference) -> None:
        """Compare what a user can observe. Positions, tokens and due times show in later claims."""
        with self._engine.connect() as connection:
            query = connection.exec_driver_sql
            deliveries = query(
                "SELECT subscriber, message_id, aggregate_version, status, attempts, failures, "
                "queue_key, seq, claim_at, claim_token, payload FROM durable_delivery"
            ).all()
            queues = query("SELECT queue_key, head, tail FROM durable_queue").all()
            effects = connection.scalars(sa.select(EFFECTS)).all()
            timers = query("SELECT name, message_id, fire_at FROM durable_timer").all()
            outbox = query(
                "SELECT message_id FROM outbox_message WHERE status <> 'SENT' ORDER BY id"
            ).all()
            sagas = query(f"SELECT id, log FROM {Checkout.__tablename__}").all()

        assert {
            (row.subscriber, _event_number(row)): (row.status, row.attempts, row.failures)
            for row in deliveries
        } == {
            key: (delivery.status, delivery.attempts, delivery.failures)
            for key, delivery in reference.deliveries.items()
        }
        assert len(deliveries) == len(reference.deliveries), "an event was stored twice"
        assert {int(row.message_id): (row.name, row.fire_at is None) for row in timers} == {
            timer.event.number: (name, timer.has_fired)
            for (_, name), timer in reference.timers.items()
        }
        assert [int(row.message_id) for row in outbox] == reference.outbox
        assert {row.id: list(map(int, row.log.split())) for row in sagas} == reference.saga_logs
        assert sorted(effects) == sorted(reference.effects)
        _assert_reachable(deliveries, queues)

    def _rows(self, query: sa.Select) -> list[sa.Row]:
        with self._engine.connect() as connection:
            return list(connection.execute(query))


def _assert_reachable(deliveries: Sequence[sa.Row], queues: Sequence[sa.Row]) -> None:
    """An unfinished delivery has a payload, and either a place in a queue or ``claim_at``."""
    positions = {queue.queue_key: range(queue.head, queue.tail) for queue in queues}
    for row in deliveries:
        is_unfinished = row.status not in ("DONE", "SKIPPED")
        is_queued = row.seq in positions.get(row.queue_key, ())
        assert is_queued + (row.claim_at is not None) == is_unfinished, row
        assert row.claim_at or not row.claim_token, row
        assert row.payload or not is_unfinished, row


def _event_number(delivery: sa.Row) -> int:
    # A finished delivery has no payload, and a timeout or a job has no version.
    return delivery.aggregate_version or int(delivery.message_id[-12:])
