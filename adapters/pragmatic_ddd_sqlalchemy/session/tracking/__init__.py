"""The session class of an outbox, and its tracking of aggregates."""
