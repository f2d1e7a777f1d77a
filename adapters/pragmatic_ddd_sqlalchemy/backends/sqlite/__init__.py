"""The back end for SQLite."""
