"""The shop's processes: writers, a relay and a consumer. Each runs until SIGTERM."""

import contextlib
import itertools
import logging
import multiprocessing
import os
import random
import signal
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NoReturn

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.application.inbox import once
from pragmatic_ddd_kafka import KafkaConfig, KafkaEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import SqlAlchemyInbox
from tests.acceptance.cdc.shop import INBOX, JOURNAL, Order, OrderChanged, Shop
from tests.support import servers
from tests.support.brokers.topics import only

HOT_ORDERS = [f"hot-{number}" for number in range(5)]

_COMMITS_PER_SECOND = 40
_SLOW_COMMIT_SECONDS = 0.3
_STOP_SECONDS = 120


class RunError(Exception):
    """The scenario could not be carried out."""


@attrs.define(eq=False)
class Processes:
    """Named child processes, forked from a server that has already done the imports.

    Attributes:
        folder: Receives a log for each name.
    """

    folder: Path
    _running: dict[str, multiprocessing.Process] = attrs.field(factory=dict, init=False)

    def start(self, name: str, work: Callable[..., object], *arguments: object) -> None:
        """Start a process, after stopping the previous one of that name."""
        self.stop(name)
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload([__name__, "psycopg"])
        process = context.Process(target=_main, args=(self._log(name), work, arguments))
        process.start()
        self._running[name] = process

    def stop(self, *names: str) -> None:
        """Send SIGTERM to those that are running, and wait for them to exit."""
        for name in names:
            if process := self._running.get(name):
                process.terminate()
                self.join(name)

    def join(self, name: str) -> None:
        """Wait for a process to exit; raise ``RunError`` unless it exits normally."""
        process = self._running[name]
        process.join(_STOP_SECONDS)
        if process.exitcode not in (0, -signal.SIGTERM):  # the latter before it has a handler
            raise RunError(f"{name} has exit code {process.exitcode}; see {self._log(name)}")
        del self._running[name]

    def check(self) -> None:
        """Raise ``RunError`` if a process has failed."""
        for name, process in list(self._running.items()):
            if process.exitcode:
                self.join(name)

    def kill_all(self) -> None:
        for process in self._running.values():
            process.kill()
            process.join()
        self._running.clear()

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"


def write(shop: Shop, roles: Sequence[str]) -> None:
    """Change hot and new orders, with one to three events per transaction.

    After their outbox rows are inserted, some transactions roll back, and some commit late, so
    that the order of the ids differs from the order of the commits.
    """
    signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: signals.append(number))
    app = shop.application()
    app.start(roles=roles)
    for number in itertools.count(1):
        if signals:
            break
        next_at = time.monotonic() + 1 / _COMMITS_PER_SECOND
        with contextlib.suppress(_RollbackError), app.session() as session:
            if random.random() < 0.5:
                order = session.get_one(Order, random.choice(HOT_ORDERS), with_for_update=True)
            else:
                order = Order(id=f"order-{os.getpid()}-{number}", steps=0)
                session.add(order)
            for _ in range(random.randint(1, 3)):
                order.change_and_notify(session)
            if number % 20 == 0:
                disturb = _roll_back if number % 60 else _delay
                sa.event.listen(session.connection(), "commit", disturb)
            session.commit()
        time.sleep(max(0.0, next_at - time.monotonic()))
    app.shutdown()


def relay(shop: Shop) -> None:
    """Send or confirm rows, depending on the mode, and purge them. Run the own subscribers."""
    shop.application().run(roles=["relay", "consume"] if shop.has_subscribers else ["relay"])


def consume(shop: Shop) -> None:
    """As another service, append each event to the journal. Its inbox does not hide reordering."""

    def record(event: OrderChanged, session: orm.Session) -> None:
        session.execute(JOURNAL.insert(), {"order_id": event.aggregate_id, "step": event.step})

    inbox = SqlAlchemyInbox(orm.sessionmaker(sa.create_engine(shop.database)), INBOX)
    config = KafkaConfig(bootstrap_servers=servers.kafka_bootstrap(), consumer_group=shop.group)
    serializer = OrjsonEventSerializer(EventTypeRegistry(OrderChanged))
    events = KafkaEventManager(config, serializer, only(shop.name))
    events.register_subscriber("journal", OrderChanged, once(inbox, "journal", record))
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
    with events:
        is_stopping.wait()


class _RollbackError(Exception):
    pass


def _roll_back(connection: sa.Connection) -> NoReturn:
    connection.connection.rollback()
    raise _RollbackError


def _delay(_: sa.Connection) -> None:
    time.sleep(_SLOW_COMMIT_SECONDS)


def _main(log: Path, work: Callable[..., object], arguments: Sequence[object]) -> None:
    with log.open("a") as file:
        os.dup2(file.fileno(), 1)
        os.dup2(file.fileno(), 2)
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    work(*arguments)
