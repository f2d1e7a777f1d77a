"""The migration to the current stored format, and the check that it has run."""
