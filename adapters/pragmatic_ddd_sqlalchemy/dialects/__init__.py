"""The SQL of the outbox, one replaceable package per kind of database."""

from pragmatic_ddd_sqlalchemy.dialects.dialect import IOutboxDialect
from pragmatic_ddd_sqlalchemy.dialects.selection import outbox_dialect

__all__ = ["IOutboxDialect", "outbox_dialect"]
