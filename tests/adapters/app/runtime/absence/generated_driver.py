"""Plays a story on a real service, and records the facts that the oracle needs."""

import collections
import concurrent.futures
import contextlib
import copy
import itertools
import sys
import tempfile
import types
from unittest import mock

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_app.runtime import missed_events
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations, SubscriberOperations
from pragmatic_ddd_sqlalchemy.tables import outbox_message
from tests.adapters.app.runtime.absence.generated_brokers import labels_in
from tests.adapters.app.runtime.absence.generated_oracle import SUBSCRIBERS, Facts
from tests.adapters.app.runtime.absence.generated_stories import (
    ERASED,
    LATE,
    MINUTE,
    Event,
)
from tests.support.durable.service import TABLES, Base, Step, change, rows
from tests.support.waiting import eventually

_PATIENCE_SECONDS = 60


class Driver:
    """Each method that ``play`` calls is one phase of the story."""

    def __init__(self, shop, story):
        self.shop = shop
        self.story = story
        self.facts = Facts()
        self.last_round = [0, 0]  # the offsets that a rewind goes back to
        self.operations = OutboxOperations(shop.store)
        shop.subscribers = {name: SUBSCRIBERS[name] for name in ("ledger", "mail", "invoices")}
        shop.settings["durable.retention"] = f"{story.retention.total_seconds():.0f}s"
        shop.settings["outbox.retention"] = f"{story.outbox_retention.total_seconds():.0f}s"

    def play(self):
        self.handle_history()
        self.stop()
        self.begin_absence()
        self.end_absence()
        self.come_back()
        self.facts.handled = self.shop.handled
        self.facts.handled["ledger"] += self.facts.handled.pop("books", [])
        return self.facts

    def handle_history(self):
        shop = self.shop
        shop.work()  # creates the group
        for events, pause in self.story.history:
            if self.story.repair == "rewind":
                self.last_round = shop.ends()
            self._send(events)
            with shop.app(roles="consume") as worker:
                shop.drain(worker)
                shop.purge_deliveries(worker)
            shop.pass_time(pause)
        if "skip a delivery" in self.story.actions:
            self._skip_delivery()
        self.facts.read = self._sent_labels()
        if self.story.repair == "restore":
            self._restore()

    def stop(self):
        shop = self.shop
        if self.story.backlog:
            self._send(self.story.backlog)
            shop.pass_time(self.story.lag)
            self._send(self.story.at_stop)
            self.facts.subscribers_with_history = self._subscribers_that_have_handled()
            if self.story.lagging is None:
                self._run_without_receiving()
            else:
                self._work_without_partition(self.story.lagging)

    def begin_absence(self):
        shop = self.shop
        actions = self.story.actions
        self._send(self.story.missed[0])
        if "some subscribers" in actions:
            shop.work(subscribers=["invoices"])
            self.facts.read = self._sent_labels()
        self.facts.has_handled = bool(self._subscribers_that_have_handled())
        self._change_subscribers()
        since = self.operations.database_time()
        self._send(self.story.missed[1])
        self._repair()
        if "equal times" in actions:
            now = self.operations.database_time()
            change(shop.engine, outbox_message, outbox_message.c.sent_at > since, sent_at=now)
        if "erase" in actions:
            self._send([Event(Step, f"{ERASED}0")])
            with shop.app(roles="write") as app:
                app.history.erase("order", ERASED, by="ann", reason="law", discard_unfinished=True)
        if "send late" in actions:
            late = Event(Step, f"{LATE}0")
            self.facts.sent.append(late)
            shop.store_unsent(late)

    def end_absence(self):
        shop = self.shop
        story = self.story
        shop.pass_time(story.absence)
        if "rename subscriber" in story.actions:
            self._rename()
        if story.purge == "current":
            shop.purge_outbox(story.outbox_retention, batch_size=3)
        if story.purge == "by age alone":
            self._purge_by_age_alone()
        if "send late" in story.actions:  # its relay also sends the row that has waited
            self._send([Event(Step, f"{LATE}1")])
        if story.forgets == "everything":
            self.facts.dropped = self._sent_labels() - shop.drop((0, 0))
        if "a prefix" in story.forgets:
            self.facts.dropped = self._sent_labels() - shop.drop(story.kept_shares)
        if "the position" in story.forgets:
            shop.forget_position()
        self._send(story.before_start)

    def come_back(self):
        shop = self.shop
        start = self.story.start
        if start == "interrupted":
            self._start_and_kill()
        if start == "not receiving first":
            self._run_without_receiving()
        if start == "one subscriber first":
            shop.heartbeat("books" if "books" in shop.subscribers else "ledger")
            nightly = shop.app(roles="consume")
            nightly.start(subscribers=["invoices"])
            self._read_all([nightly])
            shop.stop_all()
        workers = [shop.app(roles="consume") for _ in range(2 if start == "concurrent" else 1)]
        with concurrent.futures.ThreadPoolExecutor() as threads:
            list(threads.map(lambda worker: worker.start(), workers))
        shop.purge_deliveries(workers[0])
        self._send(self.story.after_start)
        self._read_all(workers)
        for worker in workers:
            shop.drain(worker)
        shop.stop_all()

    def _send(self, events):
        self.facts.sent += events
        self.shop.send_all(events)

    def _sent_labels(self):
        return {event.label for event in self.facts.sent}

    def _outbox_labels(self):
        return labels_in(rows(self.shop.engine, "SELECT payload FROM outbox_message"))

    def _subscribers_that_have_handled(self):
        return {name for name, labels in self.shop.handled.items() if labels}

    def _skip_delivery(self):
        self._send([Event(Step, "a0")])
        self.shop.work(subscribers=["invoices"])
        query = "SELECT message_id FROM durable_delivery WHERE status = 'PENDING'"
        ids = [message_id for (message_id,) in rows(self.shop.engine, query)]
        ledger = SubscriberOperations(self.shop.store, tables=TABLES).named("ledger")
        assert ledger.skip(ids, by="ann", reason="invalid") == 1
        self.facts.skipped = {"a0"}

    def _restore(self):
        """Restore a backup and rewind the group. The handlers' writes roll back too."""
        shop = self.shop
        tables = (outbox_message, *TABLES)
        with shop.engine.connect() as connection:
            backup = {table: connection.execute(sa.select(table)).all() for table in tables}
        handled = copy.deepcopy(shop.handled)
        positions = shop.ends()
        self._send(self.story.after_backup)
        shop.work()
        with shop.engine.begin() as connection:
            for table, saved in backup.items():
                connection.execute(sa.delete(table))
                if saved:
                    connection.execute(sa.insert(table), [row._asdict() for row in saved])
        shop.handled = handled
        shop.set_positions(positions)
        self.facts.rolled_back = {event.label for event in self.story.after_backup}

    def _run_without_receiving(self):
        with self.shop.app({"durable.receive": False}, roles="consume") as worker:
            self.shop.purge_deliveries(worker)

    def _work_without_partition(self, number):
        """Hide the partition's backlog from one worker, by moving its position there and back."""
        shop = self.shop
        positions = shop.positions()
        behind = positions[number]
        positions[number] = shop.ends()[number]
        shop.set_positions(positions)
        shop.work()
        positions = shop.ends()
        positions[number] = behind
        shop.set_positions(positions)
        self.facts.read |= set(itertools.chain(*shop.handled.values()))

    def _change_subscribers(self):
        shop = self.shop
        if "add subscriber" in self.story.actions:
            shop.subscribers["audit"] = SUBSCRIBERS["audit"]
        if "remove subscriber" in self.story.actions:  # its subscription stays behind
            del shop.subscribers["mail"]
            self.facts.handled_before_removal = set(shop.handled["mail"])
        if "second group" in self.story.actions:
            served_elsewhere = {"durable.served-elsewhere": shop.group}
            stock = {"group": f"{shop.group}-stock", "subscribers": {"stock": [Step]}}
            with mock.patch.multiple(shop, **stock):
                shop.app(served_elsewhere).start(roles="write")
                shop.stop_all()

    def _repair(self):
        shop = self.shop
        repair = self.story.repair
        if repair == "rewind":
            shop.set_positions(list(map(min, self.last_round, shop.positions())))
        if repair == "resend":
            since = self.operations.database_time() - self.story.lag - 10 * MINUTE
            self.operations.resend(since=since, allow_repeats=True)
            shop.send_all([])
        if repair == "skip the backlog":
            shop.set_positions(shop.ends())
        if repair == "second database":
            self._work_with_second_database()
        if repair in ("skip the backlog", "second database"):
            self.facts.passed_over = self._sent_labels() - self.facts.read

    def _work_with_second_database(self):
        with tempfile.TemporaryDirectory() as folder:
            engine = sa.create_engine(f"sqlite:///{folder}/other.db", poolclass=sa.NullPool)
            with mock.patch.multiple(
                self.shop, engine=engine, handled=collections.defaultdict(list)
            ):
                self.shop.app()  # prepares the engine
                Base.metadata.create_all(engine)
                self.shop.work()

    def _rename(self):
        self.shop.subscribers["books"] = self.shop.subscribers.pop("ledger")
        release = types.SimpleNamespace(app=self.shop.app())
        command = ["subscribers", "rename", "ledger", "books", "--yes", "--app", "release:app"]
        with pytest.MonkeyPatch.context() as patch:
            patch.setitem(sys.modules, "release", release)
            assert main(command) == 0

    def _purge_by_age_alone(self):
        """Emulate the purge of a relay of 1.0.0rc1, which is only in the git history."""
        before = self._outbox_labels()
        cutoff = self.operations.database_time() - self.story.outbox_retention
        with self.shop.engine.begin() as connection:
            connection.execute(sa.delete(outbox_message).where(outbox_message.c.sent_at <= cutoff))
        self.facts.purged_by_age = before - self._outbox_labels()

    def _start_and_kill(self):
        batches = itertools.count()
        store = SqlAlchemyDeliveryStore.store

        def store_or_die(deliveries, events):
            if next(batches) >= self.story.killed_after:
                raise OutboxStoreError("killed")
            return store(deliveries, events)

        with (
            mock.patch.object(missed_events, "_BATCH_SIZE", 2),
            mock.patch.object(SqlAlchemyDeliveryStore, "store", store_or_die),
            contextlib.suppress(OutboxStoreError),
        ):
            self.shop.app(roles="consume").start()
        self.shop.stop_all()  # with little to copy, it has started

    def _read_all(self, workers):
        """Wait until the group has read everything. If it waits, do what its error says."""

        def is_read():
            for worker in workers:
                detail = worker.health().components["consumers"].detail
                if "has no position for it" in detail:
                    self.facts.has_waited = True
                    self.shop.resume(detail)
            return self.shop.is_read()

        eventually(is_read, workers[0].health, seconds=_PATIENCE_SECONDS)
