"""Imports ``autogenerate`` once this process has loaded Alembic, which is optional."""

import sys

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.tables import on_outbox_table


def _extend_alembic(*_: object) -> None:
    if "alembic.operations" in sys.modules:
        import pragmatic_ddd_sqlalchemy.autogenerate  # noqa: F401  # registers itself


_extend_alembic()
# Alembic may be imported later. It reflects a table before it proposes to drop or change it.
on_outbox_table.append(_extend_alembic)
add_listener(sa.Table, "column_reflect", _extend_alembic)
