"""A shop whose events and errors contain a secret for each aggregate."""

import datetime as dt

import attrs
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import delivered, failed
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, outbox_archive_table
from pragmatic_ddd_sqlalchemy.tables import DDL
from tests.adapters.sqlalchemy.operations.shop import DEAD, Shop
from tests.support.durable.service import HOUR, Base
from tests.support.durable.store_steps import claim, events, finish

ARCHIVE = outbox_archive_table(sa.MetaData())
SECRET_FAILURE = attrs.evolve(DEAD, error="secret-a", traceback="secret-a", saga_key="secret-a")


def secret_events(labels, **fields):
    found = []
    for label in labels.split():
        secret = f"secret-{label[0]}"
        found += events(label, payload=f'"{secret}"'.encode(), headers={"user": secret}, **fields)
    return found


class ArchivingShop(Shop):
    def __init__(self, engine):
        super().__init__(engine)
        self.table = self.app.store.table
        self.outbox = SqlAlchemyOutboxStore(engine, self.table, archive=ARCHIVE)

    def write(self, labels, **fields):
        return self.outbox.store([event.message for event in secret_events(labels, **fields)])

    def claim_outbox(self):
        return self.outbox.claim_pending(batch_size=100, lease=dt.timedelta(minutes=5))

    def send(self, labels, **fields):
        self.write(labels, **fields)
        self.outbox.mark_sent(delivered(*self.claim_outbox()))

    def dead_letter(self, label):
        self.write(label)
        self.outbox.mark_failed(failed(*self.claim_outbox(), error="secret-a"))

    def archive(self):
        self.backdate(self.table, "sent_at", self.table.c.sent_at.is_not(None))
        return self.outbox.purge(older_than=HOUR / 2)

    def receive(self, labels):
        self.store.store(secret_events(labels))

    def handle(self, labels):
        self.receive(labels)
        finish(self.store, claim(self.store))

    def erase(self, **options):
        return self.app.history.erase("order", "a", by="ops", reason="asked", **options)

    def timeline(self, **options):
        return self.app.history.timeline("order", "a", **options)

    def dump(self):
        """Return every row of every table of the library."""
        tables = [ARCHIVE, *(table for table in Base.metadata.sorted_tables if DDL in table.info)]
        with self.engine.connect() as connection:
            return {
                (table.name, row) for table in tables for row in connection.execute(table.select())
            }

    def columns_with(self, text="secret-a"):
        return {
            f"{table}.{column}"
            for table, row in self.dump()
            for column, value in row._asdict().items()
            if text in str(value)
        }
