"""Fixtures and utilities that many tests share."""
