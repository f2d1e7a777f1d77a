"""A small shop on each broker. Each module needs the client library of its broker."""
