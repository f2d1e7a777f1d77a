"""Seeded tests of aggregates: a simulation of their events, and a differential test of commits."""
