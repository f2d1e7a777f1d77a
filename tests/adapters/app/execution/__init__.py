"""Tests of ``Application.execute``."""
