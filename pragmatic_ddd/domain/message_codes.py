"""Pickles of stored format 1 name this module, so it must stay importable."""

from pragmatic_ddd.domain.broken_rules import MessageCode  # noqa: F401
