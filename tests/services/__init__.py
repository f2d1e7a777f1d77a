"""Runs databases and brokers for the tests, without containers. See README.md.

Uses only the standard library, because it runs before anything is installed.
"""
