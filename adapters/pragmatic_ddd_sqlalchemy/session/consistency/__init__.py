"""Keeps each aggregate consistent as a whole: versions, locks, hooks and invariants."""
