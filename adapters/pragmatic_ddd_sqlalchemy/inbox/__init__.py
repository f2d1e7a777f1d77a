"""The transaction in which every handler runs, and the inboxes that record events in it."""
