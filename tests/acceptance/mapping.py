"""The table of a test aggregate: an id, a version and a count of its events.

Each process maps its aggregate to the table of its run.
"""

import sqlalchemy as sa
from sqlalchemy.orm import registry

from pragmatic_ddd import AggregateRoot


def aggregate_table(metadata: sa.MetaData, name: str, *, counting: str) -> sa.Table:
    """Return the table of an aggregate whose attribute ``counting`` counts its events."""
    return sa.Table(
        name,
        metadata,
        sa.Column("id", sa.String(60), primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
        sa.Column(counting, sa.Integer, nullable=False),
        mysql_engine="InnoDB",
    )


def map_aggregate(aggregate: type[AggregateRoot], table: sa.Table) -> None:
    registry().map_imperatively(aggregate, table, version_id_col=table.c.version)
