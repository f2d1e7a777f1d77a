"""The transaction in which every handler runs, and the inboxes that record events in it."""

from pragmatic_ddd_sqlalchemy.inbox.inboxes import SqlAlchemyInbox

__all__ = ["SqlAlchemyInbox"]
