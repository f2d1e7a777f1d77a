"""A service's concurrency and liveness after a database incident, with each supported driver."""
