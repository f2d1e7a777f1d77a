"""Applies an event to a saga instance, in the session of its handler."""
