"""Mapped aggregates, a shop that stores them, and fixtures for each database."""
