"""A long run of a web service and its workers, with failures, timeouts and rolling restarts."""
