"""The database, application and counters with which tests and benchmarks measure costs."""
