"""Runnable examples. Each entry point's docstring shows how to run it."""
