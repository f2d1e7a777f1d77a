"""Benchmarks of the outbox against handwritten baselines. See README.md."""
