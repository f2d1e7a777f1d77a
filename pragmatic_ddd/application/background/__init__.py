"""Threads, event loops, forks, signals and periodic tasks."""
