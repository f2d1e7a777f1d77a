"""The transaction in which every handler runs, and the inboxes that record events in it."""

import typing

from pragmatic_ddd import _lazy_exports

if typing.TYPE_CHECKING or not _lazy_exports.defer(__name__):
    from pragmatic_ddd_sqlalchemy.inbox.inboxes import SqlAlchemyInbox

__all__ = ["SqlAlchemyInbox"]
