"""Benchmarks with the database and the broker at a simulated distance."""
