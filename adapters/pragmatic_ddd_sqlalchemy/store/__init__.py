"""The outbox table as an ``IOutboxStore``: inserts, claims, results and maintenance."""

import typing

from pragmatic_ddd import _lazy_exports

if typing.TYPE_CHECKING or not _lazy_exports.defer(__name__):
    from pragmatic_ddd_sqlalchemy.store.outbox_store import SqlAlchemyOutboxStore

__all__ = ["SqlAlchemyOutboxStore"]
