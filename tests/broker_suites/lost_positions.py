"""Tests of lost positions and deleted messages, which Kafka, Redis and RocketMQ inherit."""

import datetime as dt
import json
import logging
import re
import shlex
import sys
import types
from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Finding
from pragmatic_ddd.application.events.wire_format import direct_message
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_app import Application
from pragmatic_ddd_cli import main
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.broker_suites.durable_brokers import Counted, Service
from tests.support.durable.service import rows
from tests.support.waiting import eventually

_PATIENCE_SECONDS = 60
_WAITING = "has no position for it"


@attrs.define
class Worker:
    """A service with one subscriber, and the numbers that it has handled."""

    service: Service
    settings: dict[str, Any] = attrs.field(factory=dict)
    handled: list[int] = attrs.field(factory=list)

    @property
    def topic(self) -> str:
        return self.service.name

    @property
    def group(self) -> str:
        return f"{self.service.name}-group"

    def application(self, **options: str) -> Application[sa.Engine]:
        app = self.service.application(settings=self._all_settings(), **options)
        app.subscriber("journal", event_type=Counted, topic=self.topic)(self._handle)
        return app

    def wire_by_hand(self):
        manager = self.service.wire_by_hand(settings=self._all_settings())
        manager.register_subscriber("journal", Counted, self._handle)
        return manager

    def _all_settings(self) -> dict[str, Any]:
        one_stream = {"redis.partitions": 1} if self.service.over == "redis" else {}
        return one_stream | self.settings

    def _handle(self, event: Counted) -> None:
        self.handled.append(event.number)

    def wait_for(self, *numbers: int) -> None:
        eventually(
            lambda: len(self.handled) >= len(numbers),
            lambda: self.handled,
            seconds=_PATIENCE_SECONDS,
        )
        assert self.handled == list(numbers)

    def age_deliveries(self, *, purged: int, arrived_at: dt.datetime | None = None) -> None:
        """Let ten days pass, and purge the first deliveries."""
        then = dt.datetime.now(dt.UTC) - dt.timedelta(days=10)
        engine = sa.create_engine(f"sqlite:///{self.service.folder}/shop.db", poolclass=sa.NullPool)
        with engine.begin() as connection:
            table = sa.Table("durable_delivery", sa.MetaData(), autoload_with=connection)
            connection.execute(table.update().values(created_at=arrived_at or then, status_at=then))
            first = sa.select(table.c.id).order_by(table.c.id).limit(purged)
            connection.execute(table.delete().where(table.c.id.in_(first)))


def a_message(number: int) -> OutboxMessage:
    """Return a new event of the one aggregate."""
    return direct_message(
        Counted(aggregate_id="a", number=number), OrjsonEventSerializer(EventTypeRegistry(Counted))
    )


def printed_commands(app: Application[sa.Engine]) -> list[list[str]]:
    """Wait until the consumer waits, and return the commands that its health names."""

    def detail() -> str:
        return app.health().components["consumers"].detail

    eventually(lambda: _WAITING in detail(), detail, seconds=_PATIENCE_SECONDS)
    return [shlex.split(command) for command in re.findall("`(.+?)`", detail())]


def lag_findings(app: Application[sa.Engine], **options: Any) -> list[Finding]:  # noqa: ANN401
    return [
        finding
        for result in app.run_checks(**options)
        for finding in result.findings
        if "has deleted" in finding.problem
    ]


class LostPositionTests(ABC):
    """``over`` is a name from ``tests/support/brokers``. All events have one aggregate."""

    over: str
    settings_without_wait: dict[str, str] | None = None  # if it can start a group at the end

    @abstractmethod
    def create_topic(self, worker: Worker) -> None:
        """Create the topic, so that it keeps old messages."""

    @abstractmethod
    def publish(self, worker: Worker, number: int, *, days_ago: int) -> None:
        """Add an event with that age on the broker."""

    @abstractmethod
    def forget_position(self, worker: Worker) -> None:
        """Delete the group."""

    @abstractmethod
    def is_absent(self, worker: Worker) -> bool:
        """Return whether the group has neither a member nor a position."""

    @abstractmethod
    def run(self, command: list[str]) -> None:
        """Do what a printed command says."""

    def age_deliveries(self, worker: Worker, *, purged: int) -> None:
        worker.age_deliveries(purged=purged)

    def counts_deleted_messages(self) -> bool:
        return True

    def worker_that_has_read(self, folder: Path, *days_ago: int) -> Worker:
        worker = Worker(Service(self.over, folder))
        self.create_topic(worker)
        app = worker.service.with_topics(worker.application())
        for number, days in enumerate(days_ago, 1):
            self.publish(worker, number, days_ago=days)
        with app:  # a new group reads any history
            worker.wait_for(*range(1, len(days_ago) + 1))
        worker.handled.clear()
        return worker

    def worker_without_position(self, folder: Path) -> Worker:
        """It has forgotten event 1, remembers event 2, and has not read event 3."""
        worker = self.worker_that_has_read(folder, 30, 10)
        self.age_deliveries(worker, purged=1)
        self.publish(worker, 3, days_ago=9)
        self.forget_position(worker)
        return worker

    @pytest.mark.parametrize(("choice", "expected"), [(0, [3]), (1, [1, 3])], ids=["resume", "all"])
    def test_a_group_without_its_position_waits_until_a_printed_command_is_run(
        self, tmp_path, caplog, choice, expected
    ) -> None:
        worker = self.worker_without_position(tmp_path)

        with worker.application() as app:
            commands = printed_commands(app)
            eventually(lambda: _WAITING in caplog.text)
            health = app.health()
            assert (health.is_live, health.components["consumers"].is_ready) == (True, False)
            assert self.is_absent(worker)
            assert worker.handled == []

            self.run(commands[choice])

            worker.wait_for(*expected)
            eventually(lambda: app.health().is_ready)
        (record,) = [record for record in caplog.records if _WAITING in record.getMessage()]
        assert record.levelno == logging.ERROR

    def test_doctor_reports_a_lost_position_with_the_command_that_sets_it(
        self, tmp_path, monkeypatch, capsys
    ) -> None:
        worker = self.worker_without_position(tmp_path)
        module = types.SimpleNamespace(app=lambda: worker.application(roles="write"))
        monkeypatch.setitem(sys.modules, "waiting", module)

        def findings():
            main(["doctor", "--json", "--app", "waiting:app"])
            found = json.loads(capsys.readouterr().out)["findings"]
            return [finding for finding in found if _WAITING in finding["problem"]]

        (finding,) = findings()
        assert (finding["check"], finding["severity"]) == ("consumer-lag", "error")
        assert self.is_absent(worker)
        if self.settings_without_wait is not None:
            with monkeypatch.context() as patch:
                patch.setattr(worker, "settings", self.settings_without_wait)
                assert findings() == []
        self.run(shlex.split(finding["problem"].split("`")[1]))
        assert findings() == []

    def test_a_database_outage_does_not_end_the_wait(self, tmp_path, monkeypatch) -> None:
        worker = self.worker_without_position(tmp_path)
        covered_since = SqlAlchemyDeliveryStore.covered_since
        failures = [OutboxStoreError("the database is down")] * 3

        def failing(*arguments, **options):
            if failures:
                raise failures.pop()
            return covered_since(*arguments, **options)

        monkeypatch.setattr(SqlAlchemyDeliveryStore, "covered_since", failing)
        with worker.application() as app:
            resume, _ = printed_commands(app)
            eventually(lambda: self.is_absent(worker))
            self.run(resume)
            worker.wait_for(3)

    def test_a_group_continues_by_itself_if_its_deliveries_cover_the_topic(self, tmp_path) -> None:
        worker = self.worker_that_has_read(tmp_path, 10)
        self.age_deliveries(worker, purged=0)
        self.publish(worker, 2, days_ago=9)
        self.forget_position(worker)

        with worker.application():
            worker.wait_for(2)

    def test_hand_wired_subscribers_read_everything_again(self, tmp_path) -> None:
        worker = self.worker_without_position(tmp_path)

        with worker.wire_by_hand():
            worker.wait_for(1, 2, 3)


class ExpiryTests(LostPositionTests):
    """For a broker that can delete a topic's first messages, and start a group at the end."""

    @abstractmethod
    def delete_messages(self, worker: Worker, count: int) -> None:
        """Delete the first messages, as the retention does."""

    def test_the_wait_ends_when_the_old_messages_expire_before_the_unread_ones(
        self, tmp_path
    ) -> None:
        worker = self.worker_without_position(tmp_path)

        with worker.application() as app:
            printed_commands(app)
            self.delete_messages(worker, 1)
            worker.wait_for(3)

    def test_a_returning_worker_keeps_the_deliveries_that_show_duplicates(self, tmp_path) -> None:
        worker = self.worker_that_has_read(tmp_path, 10)
        self.age_deliveries(worker, purged=0)

        with worker.application() as app:
            app._lifecycle.runtime.durable.monitor.purge.finish(lambda: False)

        assert rows(app.engine, "SELECT count(*) FROM durable_delivery") == [(1,)]

    def test_an_empty_topic_does_not_search_the_deliveries(self, tmp_path, monkeypatch) -> None:
        worker = self.worker_that_has_read(tmp_path, 10)
        self.delete_messages(worker, 1)
        self.forget_position(worker)
        searches = []
        monkeypatch.setattr(
            SqlAlchemyDeliveryStore, "covered_since", lambda *_, **__: searches.append(1)
        )

        with worker.application() as app:
            eventually(lambda: app.health().is_ready, seconds=_PATIENCE_SECONDS)

        assert searches == []

    def test_a_group_that_starts_at_the_end_does_not_wait(self, tmp_path) -> None:
        worker = self.worker_without_position(tmp_path)
        worker.settings = self.settings_without_wait

        with worker.application():
            eventually(lambda: self.publish(worker, 4, days_ago=0) or worker.handled)

        assert set(worker.handled) == {4}

    def test_only_the_deletion_of_unread_messages_is_an_error_of_doctor(self, tmp_path) -> None:
        if not self.counts_deleted_messages():
            pytest.skip("this version of the broker does not count deleted messages")
        worker = self.worker_that_has_read(tmp_path, 0)
        app = worker.application()
        for number in (2, 3):
            self.publish(worker, number, days_ago=0)

        self.delete_messages(worker, 1)
        assert lag_findings(app) == []

        for count, lost in ((2, "1 message "), (3, "2 messages ")):
            self.delete_messages(worker, count)
            (finding,) = lag_findings(app)
            assert (finding.check, finding.severity) == ("consumer-lag", "error")
            assert lost in finding.problem
        assert lag_findings(app, skip=["consumer-lag"]) == []
