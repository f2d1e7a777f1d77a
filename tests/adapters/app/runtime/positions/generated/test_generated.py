"""Each subscriber gets every event once and in order, or the consumer stops and says why.

To run more stories, set ``POSITIONS_SEEDS`` to their number, and pass ``-m ""``.
"""

import datetime as dt
import os
import random

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.background import periodic
from pragmatic_ddd_app.positions import keeper
from tests.adapters.app.runtime.positions.generated.brokers import (
    KafkaTopic,
    RedisTopic,
    RocketMqTopic,
)
from tests.adapters.app.runtime.positions.generated.driver import Driver
from tests.adapters.app.runtime.positions.generated.stories import StoryGenerator
from tests.support.brokers.catalogue import broker

_DATABASES = ("postgresql", "mariadb")
_EPISODES = 5
_PATIENCE_SECONDS = 30


def seeds(topic_class, *, in_ci, total):
    """The databases take turns."""
    for seed in range(int(os.environ.get("POSITIONS_SEEDS", total))):
        database = _DATABASES[seed % len(_DATABASES)]
        marks = [pytest.mark.service(topic_class.broker, database)]
        if seed >= in_ci:
            marks += [pytest.mark.slow, pytest.mark.timeout(600)]
        name = f"{topic_class.broker}-{database}-{seed}"
        yield pytest.param(topic_class, database, seed, marks=marks, id=name)


@pytest.fixture(autouse=True)
def _short_intervals(monkeypatch):
    interval = dt.timedelta(milliseconds=200)
    monkeypatch.setattr(periodic, "PURGE_INTERVAL", interval)
    monkeypatch.setattr(keeper, "RETRY_INTERVAL", interval)
    monkeypatch.setattr(keeper, "CHECK_INTERVAL", 2 * interval)


@pytest.mark.parametrize(
    ("topic_class", "database", "seed"),
    [
        *seeds(RedisTopic, in_ci=1, total=30),
        *seeds(KafkaTopic, in_ci=1, total=10),
        *seeds(RocketMqTopic, in_ci=1, total=10),
    ],
    indirect=["database"],
)
def test_a_subscriber_gets_each_event_once_unless_a_gap_stops_its_topic(
    topic_class, database, seed, tmp_path, request
):
    without = topic_class.impossible
    if topic_class is not RedisTopic and not request.node.get_closest_marker("slow"):
        without += ("kill",)  # the broker takes long to replace a killed member
    story = StoryGenerator(random.Random(seed), without, topic_class.only_in_pause).story(_EPISODES)
    patience_seconds = _PATIENCE_SECONDS
    if any(name == "kill" for name, *_ in story):
        patience_seconds += broker(topic_class.broker).takeover_seconds
    shop_database = sa.create_engine(f"sqlite:///{tmp_path / 'shop.db'}")
    request.addfinalizer(shop_database.dispose)

    with Driver(database, shop_database, topic_class, patience_seconds=patience_seconds) as driver:
        for name, *arguments in story:
            print(name, *arguments)  # pytest shows the story up to the step that has failed
            getattr(driver, name)(*arguments)
