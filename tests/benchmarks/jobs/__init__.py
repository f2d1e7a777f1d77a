"""Background jobs with a separate worker: ``make bench-peers PARTS=jobs``."""
