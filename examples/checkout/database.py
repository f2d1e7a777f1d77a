"""The metadata of all three services, so that one Alembic history serves any deployment."""

from sqlalchemy.orm import DeclarativeBase

from pragmatic_ddd_sqlalchemy import define_tables


class Base(DeclarativeBase):
    pass


metadata = Base.metadata

# Application would add these too, but Alembic reads the metadata without creating one.
define_tables(metadata)
