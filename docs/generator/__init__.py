"""Generates reference pages from the code. Run it with ``make reference``."""
