"""Subscribers while their processes crash, freeze, lose the database or are replaced."""
