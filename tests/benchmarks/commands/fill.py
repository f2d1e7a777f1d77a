"""Fills the shop's database: ``python -m tests.benchmarks.commands.fill FINISHED DEAD_LETTERS``.

The service handles one order and one job of each kind. SQL then copies their rows under new ids,
so the copies have the format that the library writes.
"""

import logging
import sys
from typing import Any

import sqlalchemy as sa

from examples.shop import Base, cancel_order, pay_order, place_order
from pragmatic_ddd_app import enqueue
from tests.benchmarks.commands.shop import DECLINED, SendReceipt, app, engine

_ACCEPTED = "accepted"
_UNSENT = "unsent"
_ROUNDS = 10  # each has all kinds of rows, so that row ids and times rise together
_HOURS = 20
_IS_POSTGRESQL = engine.dialect.name == "postgresql"
_TABLES = Base.metadata.tables
_KEYS = {"outbox_message": "id", "durable_delivery": "id", "durable_timer": "owner_key"}
_TIMES = ("created_at", "sent_at", "claimed_at", "status_at", "updated_at")


def fill(finished: int, dead_letters: int) -> None:
    """Store ``finished`` outbox rows with their deliveries, and the dead letters.

    Of the dead letters, 60% are events of ``billing``, 30% jobs, and 10% in the outbox.
    """
    Base.metadata.create_all(engine)
    _run_the_service()
    copies = {
        (_ACCEPTED, False): finished // 5,  # two events each
        (_ACCEPTED, True): finished * 3 // 5,
        (DECLINED, False): dead_letters * 6 // 10,
        (DECLINED, True): dead_letters * 3 // 10,
        (_UNSENT, False): dead_letters // 10,
    }
    with engine.connect() as connection:
        originals = {kind: _rows_of(connection, *kind) for kind in copies}
    for round_number in range(_ROUNDS):
        for (name, is_job), count in copies.items():
            first = count * round_number // _ROUNDS + 1
            last = count * (round_number + 1) // _ROUNDS
            for table, is_original in originals[name, is_job] if first <= last else ():
                with engine.begin() as connection:
                    numbers = range(first, last + 1)
                    connection.execute(_copy(table, is_original, name, numbers, count))
    with engine.begin() as connection:
        _replace_queues(connection, originals)
    with engine.connect().execution_options(isolation_level="AUTOCOMMIT") as connection:
        for name in _TABLES:
            analyze = "VACUUM ANALYZE" if _IS_POSTGRESQL else "ANALYZE TABLE"
            connection.exec_driver_sql(f"{analyze} {name}")


def _run_the_service() -> None:
    logging.disable(logging.ERROR)  # the dead letters are intended
    with app:
        for name in (_ACCEPTED, DECLINED):
            app.execute(place_order, name, name)
            app.execute(pay_order, name)
            with app.session() as session, session.begin():
                enqueue(session, SendReceipt(order_id=name))
        app.execute(cancel_order, _ACCEPTED, "out of stock")
        app.wait_until_idle()
    app.execute(place_order, _UNSENT, "teapot")
    app.execute(pay_order, _UNSENT)
    outbox = _TABLES["outbox_message"]
    failure = {"status": "FAILED", "attempts": 1, "failures": 1, "last_error": "too large"}
    with engine.begin() as connection:
        connection.execute(outbox.update().filter_by(aggregate_id=_UNSENT).values(failure))


def _rows_of(connection: sa.Connection, name: str, is_job: bool) -> list[tuple[sa.Table, Any]]:
    """Return the table and the condition of each row that an order or a job has left."""
    outbox = _TABLES["outbox_message"]
    key = name
    if is_job:
        is_own = outbox.c.aggregate_id.startswith("no-key:") & outbox.c.payload.contains(name)
        key = connection.scalar(sa.select(outbox.c.aggregate_id).where(is_own))
    rows = []
    for table_name, key_name in _KEYS.items():
        table = _TABLES[table_name]
        found = connection.scalars(sa.select(table.c[key_name]).filter_by(aggregate_id=key))
        rows += [(table, table.c[key_name] == value) for value in found]
    sagas, states = _TABLES["durable_saga"], _TABLES["fulfillments"]
    owners = connection.scalars(sa.select(sagas.c.owner_key).filter_by(saga_key=key))
    for owner in owners:
        rows += [(sagas, sagas.c.owner_key == owner), (states, states.c.id == key)]
    return rows


def _copy(table: sa.Table, is_original: Any, name: str, numbers: range, count: int) -> sa.Insert:  # noqa: ANN401  # a condition
    digits = f"lpad({'to_hex(n)' if _IS_POSTGRESQL else 'lower(hex(n))'}, 8, '0')"
    message_id = f"concat({digits}, substr(message_id, 9))"
    order_id = f"concat('{name}-', n)"
    aggregate_id = (
        f"CASE WHEN aggregate_id = '{name}' THEN {order_id} "
        f"ELSE concat(substr(aggregate_id, 1, 7), {message_id}) END"
    )
    payload = f"""replace(payload, '_id":"{name}"', concat('_id":"', {order_id}, '"'))"""
    age = f"(({count} - n) * {_HOURS * 3600}.0 / {count} + 60)"
    changed = {
        "id": order_id,
        "saga_key": order_id if table.name == "durable_saga" else "saga_key",
        "message_id": message_id,
        "aggregate_id": aggregate_id,
        "payload": f"replace({payload}, message_id, {message_id})",
        "queue_key": _hashed("consumer_group", "subscriber", "aggregate_type", aggregate_id),
        "owner_key": _hashed("outbox", "'shop.fulfillment'", order_id),
    }
    for time in _TIMES:
        interval = f"{age} * interval '1 second'" if _IS_POSTGRESQL else f"INTERVAL {age} SECOND"
        changed[time] = f"{time} - {interval}"
    columns = [
        column
        for column in table.columns
        if column is not table.autoincrement_column and column.computed is None
    ]
    values = [sa.literal_column(changed.get(column.name, column.name)) for column in columns]
    source = f"generate_series({numbers[0]}, {numbers[-1]}) AS n"
    if not _IS_POSTGRESQL:
        source = f"(SELECT seq AS n FROM seq_{numbers[0]}_to_{numbers[-1]}) AS numbers"
    original = sa.select(table).where(is_original).limit(1).subquery()
    return table.insert().from_select(
        columns, sa.select(*values).select_from(original, sa.text(source))
    )


def _hashed(*parts: str) -> str:
    """Return the SQL for ``hashed_key``."""
    if _IS_POSTGRESQL:
        joined = " || decode('00', 'hex') || ".join(f"convert_to({p}, 'UTF8')" for p in parts)
        return f"substr(encode(sha256({joined}), 'hex'), 1, 32)"
    return f"substr(sha2(concat_ws(char(0 USING utf8mb4), {', '.join(parts)}), 256), 1, 32)"


def _replace_queues(connection: sa.Connection, originals: dict[Any, Any]) -> None:
    """Delete the originals, and give each dead letter its queue."""
    for rows in originals.values():
        for table, is_original in rows:
            connection.execute(table.delete().where(is_original))
    connection.exec_driver_sql("DELETE FROM durable_queue")
    connection.exec_driver_sql(
        "INSERT INTO durable_queue (queue_key, consumer_group, subscriber, event_type, head, tail, "
        "claimed) SELECT queue_key, consumer_group, subscriber, event_type, 0, 1, 0 "
        "FROM durable_delivery WHERE status = 'FAILED'"
    )


if __name__ == "__main__":
    fill(*map(int, sys.argv[1:]))
