"""Plays a story on two real services, and compares the consumer with the model."""

import collections
import contextlib
import copy
import datetime as dt
import signal

import sqlalchemy as sa

from tests.adapters.app.runtime.positions.generated.model import AGGREGATES, Model
from tests.adapters.app.runtime.positions.generated.services import EVENTS, Services
from tests.support.durable.aging import age_tables
from tests.support.durable.service import PATIENCE, Base, notes, record, states
from tests.support.script import run_program
from tests.support.waiting import eventually

_WORKER = "tests.adapters.app.runtime.positions.generated.programs.worker:run_until_killed"
_BEYOND_RETENTION = dt.timedelta(days=40)
# One event for the subscribers in each partition of both topics.
_PROBES = [(kind, own[0]) for kind in ("order", "payment") for own in AGGREGATES]


class Driver(contextlib.ExitStack):
    """Its public methods are the steps of a story. The faults happen to the topic of orders."""

    def __init__(self, database, shop_database, topic_class, *, patience_seconds):
        super().__init__()
        self._database = database
        self._patience_seconds = patience_seconds
        self._model = Model()
        self._orders = self.enter_context(topic_class())
        self._services = Services(
            broker=topic_class.broker,
            orders=self._orders.name,
            payments=self.enter_context(topic_class()).name,
            group=self._orders.group,
        )
        self._shop = self.enter_context(self._services.shop(shop_database))
        self._workers = []
        self._backup = None
        # The streams and their model before each batch, to which a lost tail can return.
        self._snapshots = []
        self.callback(self.stop)

    def publish(self, messages):
        if "lose_tail" not in self._orders.impossible:
            self._snapshots.append((self._orders.snapshot(), copy.deepcopy(self._model.partitions)))
        batch = self._model.publish(messages)
        with self._shop.session() as session, session.begin():
            for label, kind in batch.items():
                record(self._shop, session, label, EVENTS[kind])
        assert self._shop.wait_until_idle(PATIENCE)
        self._wait_until(lambda: self._orders.ends() == self._model.ends(), "the broker has them")
        return list(batch)

    def ignore(self, messages):
        """The last messages that the consumer reads before a pause leave no deliveries."""
        self.publish(messages)
        self._wait_until(self._orders.is_consumed, "the group reports its offsets")
        self._model.catch_up()

    def start(self):
        engine = sa.create_engine(self._database.url)
        self._workers.append(self._services.billing(engine))
        self._workers[-1].start()

    def leave(self):
        worker = self._workers.pop()
        worker.shutdown()
        worker.engine.dispose()

    def stop(self):
        while self._workers:
            self.leave()

    def kill(self, earlier, later):
        last_label = self.publish([*earlier, _PROBES[0], *later])[len(earlier)]
        url = self._database.url.render_as_string(hide_password=False)
        worker = run_program(_WORKER, self._services, url, last_label)
        assert worker.returncode == -signal.SIGKILL, worker.stderr

    def purge(self):
        age_tables(self._database, _BEYOND_RETENTION)
        self._wait_until(lambda: not states(self._database), "the deliveries are purged")

    def back_up(self):
        snapshot = self._database.execution_options(isolation_level="REPEATABLE READ")
        with snapshot.begin() as connection:
            rows = {
                table: connection.execute(table.select()).mappings().all()
                for table in Base.metadata.sorted_tables
            }
        self._backup = rows, self._model.database

    def restore(self):
        """Replace all rows at once, as a failover to an outdated replica does."""
        rows, self._model.database = self._backup
        with self._database.begin() as connection:
            for table in reversed(rows):
                connection.execute(table.delete())
            for table in filter(rows.get, rows):
                connection.execute(table.insert(), rows[table])

    def expire(self, unread_batches):
        self._model.expire(unread_batches)
        self._orders.expire([partition.start for partition in self._model.partitions])
        self._snapshots.clear()

    def lose_tail(self, batches):
        if lost := self._snapshots[-batches:]:
            del self._snapshots[-batches:]
            snapshot, self._model.partitions = lost[0]
            self._orders.return_to(snapshot)

    def recreate(self):
        self._shop.shutdown()  # its producer is not under test
        self._orders.recreate()
        self._model.recreate()
        self._snapshots.clear()
        self._shop.start()

    def delete_group(self):
        self._orders.delete_group()

    def move_group(self, to):
        self._orders.move_group(to)

    def catch_up(self):
        """The consumer stops at a gap, and only there. In the end, it has handled everything."""
        gaps = self._model.gaps()
        if not self._orders.has_id and gaps and all(map(self._model.is_hidden_by_expiry, gaps)):
            # Nothing on the broker need show this gap, so either result is correct.
            self.publish(_PROBES)
            self._wait_until(lambda: self._is_stopped() or self._has_handled(), "it decides")
            gaps = gaps if self._is_stopped() else []
        if gaps:
            self._check_stop(gaps)
            self._workers[0].seek(self._orders.name, to="after-gap")
        else:
            self.publish(_PROBES)
        self._wait_until(self._has_handled, "it has handled everything")
        self._wait_until(lambda: all(health.is_ready for health in self._health()), "it is ready")
        assert self._workers[0].wait_until_idle(PATIENCE)
        assert self._has_handled()
        self._model.catch_up()

    def _check_stop(self, gaps):
        self._wait_until(self._is_stopped, f"it stops at the gap in partitions {gaps}")
        probes = self.publish(_PROBES)[: len(AGGREGATES)]
        self._wait_until(lambda: self._has_handled(by="bank"), "the other topic continues")
        assert self._workers[0].wait_until_idle(PATIENCE)

        # A partition without a gap may have been read until the gap was found.
        for (subscriber, aggregate), labels in self._handled().items():
            assert not set(probes) & set(labels), "a partition of the stopped topic was read"
            if subscriber != "bank" and any(aggregate in AGGREGATES[gap] for gap in gaps):
                before = self._model.database.handled.get((subscriber, aggregate), [])
                assert labels == before, f"{subscriber} handled events beyond the gap"
        assert self._is_stopped(), "the gap ended without a command"

    def _is_stopped(self):
        return all(
            not health.is_ready and self._orders.name in health.detail and "seek" in health.detail
            for health in self._health()
        )

    def _has_handled(self, by=None):
        """Fail at once on an event that is repeated or out of order."""
        handled = self._handled()
        expected = self._model.expected()
        for key, labels in handled.items():
            due = expected.get(key, [])
            assert labels == due[: len(labels)], f"{key} got {labels}, expected {due}"
        return all(handled.get(key) == expected[key] for key in expected if by in (None, key[0]))

    def _handled(self):
        handled = collections.defaultdict(list)
        for subscriber, label in map(str.split, notes(self._database)):
            handled[subscriber, label[0]].append(label)
        return dict(handled)

    def _health(self):
        return [worker.health().components["consumers"] for worker in self._workers]

    def _wait_until(self, condition, what):
        def describe():
            handled = self._handled()
            missing = {
                key: [label for label in labels if label not in handled.get(key, [])]
                for key, labels in self._model.expected().items()
                if labels != handled.get(key)
            }
            return f"waited until {what}; not handled: {missing}; health: {self._health()}"

        eventually(condition, describe, seconds=self._patience_seconds)
