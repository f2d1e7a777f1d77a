"""A shop on two shards, and a service that consumes the events of both. See README.md."""
