"""A service whose database holds its positions, for the tests of Kafka, Redis and RocketMQ."""

import contextlib
import datetime as dt
import logging
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.positions import Start
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.positions import keeper
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.broker_suites.durable_brokers import Counted
from tests.support.waiting import eventually

PATIENCE_SECONDS = 45

_CHECK_INTERVAL = dt.timedelta(milliseconds=200)


def a_message(number: int) -> OutboxMessage:
    """Return a new event of the one aggregate."""
    serializer = OrjsonEventSerializer(EventTypeRegistry(Counted))
    return direct_message(Counted(aggregate_id="a", number=number), serializer)


def check_often(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the intervals at which a worker saves and reads its positions."""
    monkeypatch.setattr(keeper, "CHECK_INTERVAL", _CHECK_INTERVAL)
    monkeypatch.setattr(keeper, "RETRY_INTERVAL", _CHECK_INTERVAL)


def warnings_in(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def wait_for_gap(app: Application[sa.Engine]) -> str:
    """Wait until a gap has stopped a topic, and return the health report's description."""

    def detail() -> str:
        return app.health().components["consumers"].detail

    eventually(lambda: "has a gap" in detail(), detail, seconds=PATIENCE_SECONDS)
    assert not app.health().is_ready
    return detail()


@contextlib.contextmanager
def slow_database() -> Iterator[threading.Event]:
    """Make received events wait until the block ends. The result is set when the first one does."""
    is_waiting = threading.Event()
    may_continue = threading.Event()
    store = Intake.store

    def wait_and_store(intake, received):
        is_waiting.set()
        may_continue.wait()
        return store(intake, received)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Intake, "store", wait_and_store)
        try:
            yield is_waiting
        finally:
            may_continue.set()


@attrs.define(kw_only=True)
class Worker:
    """A service on SQLite with one subscriber, and the numbers that it has handled."""

    folder: Path
    url: str
    topic: str
    group: str
    settings: dict[str, Any] = attrs.field(factory=dict)
    handled: list[int] = attrs.field(factory=list)

    def application(self, start: Start | None = None) -> Application[sa.Engine]:
        metadata = sa.MetaData()
        url = f"sqlite:///{self.folder}/{self.group}.db?timeout=30"
        app = Application.service(
            "shop",
            sa.create_engine(url, poolclass=sa.NullPool),
            metadata=metadata,
            events=[Counted],
            broker=self.url,
            topic=self.topic,
            group=self.group,
            settings=self.settings,
        )
        metadata.create_all(app.engine)
        app.subscriber("journal", event_type=Counted, topic=self.topic, start=start)(self._handle)
        return app

    def wait_for(self, *numbers: int) -> None:
        """Assert that it comes to have handled exactly these events, in this order."""
        eventually(
            lambda: len(self.handled) >= len(numbers),
            lambda: self.handled,
            seconds=PATIENCE_SECONDS,
        )
        assert self.handled == list(numbers)

    def read(self, *numbers: int) -> None:
        """Run until it has handled these events in all. A first run reads the whole topic."""
        with self.application("earliest"):
            self.wait_for(*numbers)

    def _handle(self, event: Counted) -> None:
        self.handled.append(event.number)
