"""The outbox table as an ``IOutboxStore``: inserts, claims, results and maintenance."""

from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore

__all__ = ["SqlAlchemyOutboxStore"]
