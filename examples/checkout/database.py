"""The metadata of all three services, so that one Alembic history serves any deployment."""

from sqlalchemy.orm import DeclarativeBase

from pragmatic_ddd_sqlalchemy import durable_tables, inbox_table, outbox_table, watermark_table


class Base(DeclarativeBase):
    pass


metadata = Base.metadata

# Application would add these too, but Alembic reads the metadata without creating one.
outbox_message = outbox_table(metadata)
durable_tables(metadata)
inbox_table(metadata)
watermark_table(metadata)
