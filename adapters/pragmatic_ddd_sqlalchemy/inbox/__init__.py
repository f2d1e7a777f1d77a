"""The inboxes, which record the events that a hand-wired subscriber has handled."""
