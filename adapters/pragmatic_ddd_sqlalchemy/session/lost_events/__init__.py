"""Stops or reports a session that would lose events or writes."""
