"""One call of a handler: its stages, its transaction and its connection."""
