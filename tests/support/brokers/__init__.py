"""A common interface to the brokers used by acceptance tests and benchmarks."""
