"""A process of the service, with failpoints patched into the library.

Files in the run's folder connect it to the scenario. It creates ``ready-<pid>``, ``held-<point>``
and ``open-<subscriber>-<order>``, and obeys ``hold-<point>``, ``outage`` and ``repaired``.
"""

import asyncio
import datetime as dt
import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import attrs
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine
from sqlalchemy.util.concurrency import await_only, in_greenlet

from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd_app import Application, Retry
from pragmatic_ddd_app.runtime.copier import Copier
from pragmatic_ddd_app.runtime.own_work import OwnWork
from pragmatic_ddd_sqlalchemy.deliveries.appending import Appender
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.acceptance.faults.durable import shop
from tests.acceptance.faults.durable.verdict import DELAY_SECONDS, Call
from tests.acceptance.faults.failpoints import Failpoints, Trap
from tests.support.brokers.catalogue import broker
from tests.support.brokers.topics import group_of
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import wait_for

LEASE_SECONDS = 2
FAILING = Call("batch", order=0, step=2)
POISON = Call("single", order=1, step=2)
ADDED = {"added": shop.Changed, "added_type": shop.Noted, "added_topic": shop.Audited}

_RETRY = Retry(attempts=3, first_delay=dt.timedelta(milliseconds=50))
_ASYNC_DRIVERS = {"postgresql": "asyncpg", "sqlite": "aiosqlite"}
_SETTINGS = {
    "durable.lease": f"{LEASE_SECONDS}s",
    "durable.poll-interval": "1s",
    "outbox.poll-interval": "400ms",
    "outbox.store-timeout": "15s",
}


@attrs.frozen(kw_only=True)
class Worker:
    """The configuration of one process.

    Attributes:
        broker: A name from ``tests/support/brokers``, or ``None``.
        topic: With a broker, the orders belong to a storefront, which publishes to this topic.
        release: ``old`` has the subscriber ``retired``, and ``new`` has those in ``ADDED``.
        prepares_sqlite: Whether it passes ``prepare_sqlite=True``, which selects WAL mode.
        is_gated: Whether it connects through a gate or, on SQLite, waits briefly for a lock.
        has_poison: Whether the call ``POISON`` kills it.
    """

    database_url: str
    broker: str | None
    topic: str
    folder: Path
    is_async: bool
    roles: str
    release: str = ""
    prepares_sqlite: bool = False
    is_gated: bool = False
    has_poison: bool = False
    trap: Trap | None = None
    settings: Mapping[str, object] = attrs.field(factory=dict)
    _failpoints: Failpoints = attrs.field(factory=Failpoints, init=False)

    @property
    def audit_topic(self) -> str:
        """The storefront's second topic."""
        return f"{self.topic}-audit"

    @property
    def own_topic(self) -> str:
        """The topic of the events that this service's handlers raise."""
        return f"{self.topic}-shop"

    def run(self) -> None:
        """Run until SIGTERM."""
        self._failpoints.trap = self.trap
        self._patch()
        app = self._application()
        retired = ["retired"] if self.release == "old" else []
        self._subscribe(app, "single", concurrency=2)
        self._subscribe(app, "batch", batch_size=4)
        self._subscribe(app, "dependent", depends_on=["single", *retired])
        self._subscribe(app, "delayed", delay=dt.timedelta(seconds=DELAY_SECONDS), batch_size=20)
        self._subscribe(app, "follow_up", shop.Invoiced, batch_size=20)
        extra = ADDED if self.release == "new" else dict.fromkeys(retired, shop.Changed)
        for name, event_type in extra.items():
            self._subscribe(app, name, event_type, batch_size=20)
        run_until_stopped(app, self.folder, roles=self.roles)

    def new_application(
        self,
        engine: sa.Engine | AsyncEngine,
        **arguments: Any,  # noqa: ANN401  # those of Application
    ) -> Application[Any]:
        """Create an application without subscribers, as all processes of the run do."""
        return Application.service(
            "shop",
            engine,
            metadata=shop.Base.metadata,
            prepare_sqlite=self.prepares_sqlite,
            **arguments,
        )

    def new_storefront(self, *, roles: Sequence[str]) -> Application[sa.Engine]:
        """Create the second service of a run with a broker. It has a SQLite database of its own."""
        over = broker(self.broker)
        url = f"sqlite:///{self.folder}/storefront.db?timeout=60"
        arguments = {}
        if roles:  # the run's own process must not load a client, because it forks
            settings = {
                **_SETTINGS,
                **over.settings,
                "event.topic.durable.audited": self.audit_topic,
            }
            arguments = {"broker": over.url, "topic": self.topic, "settings": settings}
        return Application.service(
            "storefront",
            sa.create_engine(url, poolclass=sa.NullPool),
            metadata=shop.Base.metadata,
            events=[shop.Changed, shop.Noted, shop.Audited],
            roles=roles,
            **arguments,
        )

    def run_storefront(self) -> None:
        """Relay the second service's events until SIGTERM."""
        run_until_stopped(self.new_storefront(roles=["relay"]), self.folder, roles="relay")

    def _application(self) -> Application[Any]:
        url = sa.make_url(self.database_url)
        backend = url.get_backend_name()
        if self.is_gated and url.host and url.port:
            gate = TcpGate((url.host, url.port))
            threading.Thread(target=self._shut_during_outage, args=(gate,), daemon=True).start()
            url = url.set(host="127.0.0.1", port=gate.port)
        if self.is_async:
            url = async_url(url)
        create: Callable[..., Any] = create_async_engine if self.is_async else sa.create_engine
        waits_briefly = self.is_gated and backend == "sqlite"
        engine = create(url, connect_args={"timeout": 1} if waits_briefly else {})
        settings, arguments = {**_SETTINGS, **self.settings}, dict[str, Any]()
        if self.broker is None:
            settings |= {
                "outbox.lease": "4s",
                "outbox.grace": "4s",
                "event.local.longest-call": "1s",
            }
        else:
            over = broker(self.broker)
            settings |= over.settings
            arguments = {"broker": over.url, "topic": self.own_topic, "group": group_of(self.topic)}
        return self.new_application(
            engine,
            events=shop.EVENTS if self.release == "new" else [shop.Changed, shop.Invoiced],
            roles=self.roles,
            settings=settings,
            **arguments,
        )

    def _shut_during_outage(self, gate: TcpGate) -> None:
        flag = self.folder / "outage"
        wait_for(flag.exists, float("inf"), "the outage")
        with gate.shut():
            (self.folder / "held-outage").touch()
            wait_for(lambda: not flag.exists(), float("inf"), "the end of the outage")

    def _subscribe(
        self,
        app: Application[Any],
        name: str,
        event_type: type = shop.Changed,
        **options: Any,  # noqa: ANN401  # those of app.subscriber
    ) -> None:
        def handle(given, session: orm.Session) -> None:
            self._apply(name, given if isinstance(given, list) else [given], session)

        async def handle_async(given, session: AsyncSession) -> None:
            await session.run_sync(lambda inner: handle(given, inner))

        if self.broker is not None and event_type is not shop.Invoiced:
            options["topic"] = self.audit_topic if event_type is shop.Audited else self.topic
        declare = app.subscriber(name, event_type=event_type, retry=_RETRY, **options)
        declare(handle_async if self.is_async else handle)

    def _apply(self, name: str, events: Sequence[shop.Step], session: orm.Session) -> None:
        self._fire(f"before_{name}")
        for event in events:
            call, now = Call(name, int(event.aggregate_id), event.step), time.monotonic()
            row = {"subscriber": name, "order_id": call.order, "step": call.step}
            session.execute(shop.JOURNAL.insert(), row | {"age": now - event.raised_at})
            if name == "single":
                session.get_one(shop.Invoice, call.order).collect_event(
                    shop.Invoiced(aggregate_id=event.aggregate_id, step=call.step, raised_at=now)
                )
            self._fire(f"in_{name}")
            if call in (FAILING, POISON) and not (self.folder / "repaired").exists():
                if call == FAILING:
                    raise ValueError("this event fails until the handler is repaired")
                if self.has_poison:
                    os.kill(os.getpid(), signal.SIGKILL)
        connection = session.connection()
        sa.event.listen(connection, "commit", lambda _: self._fire(f"before_{name}_commit"))
        sa.event.listen(session, "after_commit", lambda _: self._fire(f"after_{name}_commit"))

    def _fire(self, point: str) -> None:
        while (self.folder / f"hold-{point}").exists():
            (self.folder / f"held-{point}").touch()
            if in_greenlet():
                await_only(asyncio.sleep(0.05))
            else:
                time.sleep(0.05)
        self._failpoints.fire(point)

    def _patch(self) -> None:
        store, fire = SqlAlchemyDeliveryStore, self._fire

        def after_claim(claims, *_: object) -> None:
            if any(claim.queues for claim in claims):
                fire("after_claim")

        def after_store(stored, *_: object) -> None:
            fire("after_store_commit")
            after_claim([stored])

        def before_ack(*_: object) -> None:
            if self.trap is not None and self.trap.point == "before_ack":
                time.sleep(0.3)  # so that the redelivery finds finished deliveries
            fire("before_ack")

        def after_copy(copied, *_: object) -> None:
            if copied is not None and copied.event_types:
                after_store(copied)
                before_ack()

        _wrap(Copier, "copy", before=lambda *_: fire("before_store"))
        _wrap(Copier, "_copy", after=after_copy)
        _wrap(Appender, "append", after=lambda *_: fire("before_store_commit"))
        _wrap(store, "store_and_claim", after=after_store)
        if self.trap is not None and self.trap.point == "before_store_commit":
            # Only a transaction has this point: the server commits a single statement by itself.
            store._one_statement = lambda *_: None
            store.can_copy = False
        _wrap(Intake, "store", before=lambda *_: fire("before_store"), after=before_ack)
        _wrap(OwnWork, "mark_sent", before=lambda *_: fire("after_confirmation"))
        _wrap(store, "claim", after=after_claim)
        _wrap(store, "release", before=lambda *_: fire("before_release"))
        if self.trap is not None and self.trap.signal == signal.SIGSTOP:
            self._mark_open_transactions()

    def _mark_open_transactions(self) -> None:
        files: dict[int, Path] = {}

        def start(subscriber, batch, *_) -> None:
            for _, delivery in batch:
                files[delivery.id] = (
                    self.folder / f"open-{subscriber.name}-{delivery.message.aggregate_id}"
                )

        def begin(_connection, deliveries) -> None:
            for delivery in deliveries:
                files[delivery.id].touch()

        def end(_result, _subscriber, batch, *_) -> None:
            for _, delivery in batch:
                files[delivery.id].unlink(missing_ok=True)

        _wrap(DeliveryProcessor, "process", before=start, after=end)
        _wrap(SqlAlchemyDeliveryStore, "complete_in", before=begin)


def async_url(url: sa.URL) -> sa.URL:
    backend = url.get_backend_name()
    return url.set(drivername=f"{backend}+{_ASYNC_DRIVERS.get(backend, 'aiomysql')}")


def run_until_stopped(app: Application[Any], folder: Path, *, roles: str) -> None:
    """Run until SIGTERM, and create the file ``ready-<pid>`` after the start."""
    logging.basicConfig(
        level=logging.INFO, format="%(asctime)s %(process)d %(message)s", force=True
    )

    def announce() -> None:
        wait_for(lambda: app.is_running, float("inf"), "the start")
        (folder / f"ready-{os.getpid()}").touch()

    threading.Thread(target=announce, daemon=True).start()
    app.run(roles=roles)


def _wrap(
    owner: type,
    name: str,
    *,
    before: Callable[..., None] = lambda *_: None,
    after: Callable[..., None] = lambda *_: None,
) -> None:
    """Call ``before`` with a method's arguments, and ``after`` with its result and arguments."""
    original = getattr(owner, name)

    def wrapper(self: object, *arguments: object, **keywords: object) -> object:
        before(*arguments)
        result = original(self, *arguments, **keywords)
        after(result, *arguments)
        return result

    setattr(owner, name, wrapper)
