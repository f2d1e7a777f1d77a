"""Seeded tests of aggregates: their events, their commits, and their agreement with SQLAlchemy."""
