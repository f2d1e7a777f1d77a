"""Engines and connections: set-up, limits, timeouts, forks and server-side rollbacks."""
