"""The tables and the store of durable subscribers."""
