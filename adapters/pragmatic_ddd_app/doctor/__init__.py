"""Compares an application's code and settings with its database and broker."""
