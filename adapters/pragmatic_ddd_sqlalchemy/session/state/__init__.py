"""The events and writes of a session's transaction, tracked per savepoint."""
