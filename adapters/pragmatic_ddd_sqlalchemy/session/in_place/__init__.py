"""Stores the values that are changed in place, which the ORM does not notice."""
