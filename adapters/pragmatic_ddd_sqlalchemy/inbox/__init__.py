"""Inboxes that record handled events in the handler's own transaction."""

from pragmatic_ddd_sqlalchemy.inbox.inboxes import SqlAlchemyInbox

__all__ = ["SqlAlchemyInbox"]
