"""Mutation tests for the code that enforces the guarantees."""
