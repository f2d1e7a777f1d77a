"""Database-specific SQL: one module per database for the outbox, one per other table."""

from pragmatic_ddd_sqlalchemy.dialects.dialect import IOutboxDialect
from pragmatic_ddd_sqlalchemy.dialects.selection import outbox_dialect

__all__ = ["IOutboxDialect", "outbox_dialect"]
