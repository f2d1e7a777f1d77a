"""Switches off the shortcuts for deliveries, so that a test takes the general path."""

import attrs

from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import NO_SHORTCUTS
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.deliveries import job_insert, transactions


def switch_off_shortcuts(monkeypatch):
    """Make the stores that are created afterwards use no shortcut."""
    for module in (job_insert, transactions):
        monkeypatch.setattr(
            module,
            "backend_of",
            lambda dialect: attrs.evolve(backend_of(dialect), shortcuts=NO_SHORTCUTS),
        )
