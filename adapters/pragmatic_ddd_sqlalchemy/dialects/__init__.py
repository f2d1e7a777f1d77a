"""The outbox's SQL for each database, and statements and builders for the other tables."""

from pragmatic_ddd_sqlalchemy.dialects.dialect import IOutboxDialect
from pragmatic_ddd_sqlalchemy.dialects.selection import outbox_dialect

__all__ = ["IOutboxDialect", "outbox_dialect"]
