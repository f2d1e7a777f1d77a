"""Fixtures for the tests of the commands that read and change positions."""

import datetime as dt

import pytest

from pragmatic_ddd.application.outbox.destination import gate
from pragmatic_ddd_app.doctor import position_checks
from pragmatic_ddd_sqlalchemy.operations.moving import move
from tests.adapters.app.runtime.destination.conftest import call, cli
from tests.broker_suites.stored_positions import check_often

__all__ = ["call", "cli"]


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    check_often(monkeypatch)
    monkeypatch.setattr(position_checks, "_SAVE_MARGIN", dt.timedelta(0))
    monkeypatch.setattr(gate, "CHECK_SECONDS", 0.05)
    monkeypatch.setattr(move, "SERVED_WITHIN", dt.timedelta(0))
