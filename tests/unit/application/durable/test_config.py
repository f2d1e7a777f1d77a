"""The settings of durable subscribers, and their retry policy."""

import datetime as dt

import pytest

from pragmatic_ddd.application.configuration import EnvironmentConfigurationSource
from pragmatic_ddd.application.durable.config import DurableConfig


@pytest.mark.parametrize(
    ("outbox", "durable", "days"),
    [("1d", None, 7), ("30d", None, 30), ("36500d", None, 3650), ("30d", "7d", 7)],
)
def test_an_unset_retention_follows_the_outbox(monkeypatch, outbox, durable, days):
    monkeypatch.setenv("OUTBOX_RETENTION", outbox)
    if durable:
        monkeypatch.setenv("DURABLE_RETENTION", durable)

    assert DurableConfig.bind(EnvironmentConfigurationSource()).retention == dt.timedelta(days=days)
