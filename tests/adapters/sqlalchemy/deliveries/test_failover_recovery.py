"""The SQL in the upgrade notes finds and resends the events that 0.5.0 lost in a failover."""

import datetime as dt
import re
from pathlib import Path

import sqlalchemy as sa

from tests.support.durable.service import (
    HOUR,
    PATIENCE,
    TABLES,
    Base,
    Step,
    an_app,
    change,
    on_postgresql,
    rows,
)
from tests.support.durable.workflow import Parcel

_PAGE = Path(__file__).parents[4] / "docs/upgrading-older.md"


def documented_statements(now):
    section = _PAGE.read_text().partition("### Events lost in a PostgreSQL failover")[2]
    find, resend, *_ = re.findall(r"```sql(.*?)```", section, re.DOTALL)
    times = iter([now - HOUR, now + HOUR])
    return re.sub(r"'[\d :-]+Z'", lambda _: f"'{next(times)}'", find), resend


def raise_event(app, parcel_id, label):
    event = Step(aggregate_id=parcel_id, label=label)
    with app.session() as session, session.begin():
        parcel = session.get(Parcel, parcel_id) or Parcel(id=parcel_id)
        parcel.collect_event(event)
        session.add(parcel)
    return str(event.event_id)


@on_postgresql
def test_the_documented_statements_resend_only_the_lost_events(engine, database):
    now = dt.datetime.now(dt.UTC)
    find, resend = documented_statements(now)
    app = an_app(engine)
    outbox = Base.metadata.tables["outbox_message"]
    handled = []
    app.subscriber("ship", event_type=Step)(lambda event: handled.append(event.label))

    with app:
        purged = raise_event(app, 1, "purged")
        overtaken = raise_event(app, 1, "overtaken")
        raise_event(app, 1, "delivered")
        last = raise_event(app, 1, "last")
        assert app.wait_until_idle(PATIENCE)
        handled.clear()
        change(database, outbox, outbox.c.message_id == purged, created_at=now - 8 * 24 * HOUR)
        is_missing = TABLES.deliveries.c.message_id.in_([purged, overtaken, last])
        with database.begin() as connection:
            connection.execute(sa.delete(TABLES.deliveries).where(is_missing))

        found = {message_id: is_overtaken for message_id, *_, is_overtaken in rows(database, find)}
        with database.begin() as connection:
            statement = resend.replace("first-id", overtaken).replace("second-id", last)
            connection.exec_driver_sql(statement)
        assert app.wait_until_idle(PATIENCE)

    assert found == {overtaken: True, last: False}
    assert handled == ["overtaken", "last"]
    assert rows(database, find) == []
