"""A seeded workload for many subscribers at once, whose handlers fail as planned.

The seed decides the events and the failures, but not how the threads interleave.
"""

import asyncio
import contextlib
import enum
import itertools
import random
import time
from collections import defaultdict

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.durable.calls import current_call
from pragmatic_ddd_app import Application, Job, RetryLater, enqueue
from pragmatic_ddd_sqlalchemy import Versioned
from tests.support.durable.service import MILLISECOND, PATIENCE

# The readings of this meter are jobs without a key, which have no order.
MANUAL_METER = "manual"
METERS = ("a", "b", "c", MANUAL_METER)
READINGS_PER_METER = 4


class Base(orm.DeclarativeBase):
    pass


class MeterRead(DomainEvent, name="pairs.meter.read"):
    number: int


class ReadMeter(Job, name="pairs.read-meter"):
    number: int


class Meter(Base, Versioned, AggregateRoot, name="pairs.meter"):
    __tablename__ = "meters"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(10), primary_key=True)
    readings: orm.Mapped[int]

    def read(self, session):
        self.readings += 1
        if self.id == MANUAL_METER:
            enqueue(session, ReadMeter(number=self.readings))
        else:
            self.collect_event(MeterRead(aggregate_id=self.id, number=self.readings))


class Effect(Base):
    __tablename__ = "effects"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    subscriber: orm.Mapped[str] = orm.mapped_column(sa.String(80))
    meter: orm.Mapped[str] = orm.mapped_column(sa.String(10))
    number: orm.Mapped[int]


class RejectedError(Exception):
    """For ``give_up_on``."""


class OutageError(Exception):
    """For ``pause_on``."""


class Fault(enum.Enum):
    ERROR = enum.auto()
    RETRY_LATER = enum.auto()
    REJECTED = enum.auto()
    OUTAGE = enum.auto()
    HANG = enum.auto()

    def exception(self):
        if self is Fault.RETRY_LATER:
            return RetryLater(20 * MILLISECOND)
        return {Fault.REJECTED: RejectedError, Fault.OUTAGE: OutageError}.get(self, ValueError)()


class Style(enum.Enum):
    """The kind of handler. Only a session's effects are in the database."""

    SESSION = enum.auto()
    THREAD = enum.auto()
    TASK = enum.auto()


@attrs.frozen
class Call:
    started_at: float
    readings: list[tuple[str, int]]


@attrs.define
class Subscriber:
    """A handler that records its calls and effects.

    Attributes:
        arguments: Those of the decorator.
        faults: The faults that have not happened yet, by meter and number.
        applied: The time, meter and number of each effect outside the database.
    """

    name: str
    arguments: dict[str, object]
    style: Style
    faults: dict[tuple[str, int], Fault]
    calls: list[Call] = attrs.Factory(list)
    applied: list[tuple[float, str, int]] = attrs.Factory(list)

    @property
    def meters(self):
        """One subscriber with a delay would make the jobs of all others pass the sender."""
        has_delay = "delay" in self.arguments
        return [meter for meter in METERS if not (has_delay and meter == MANUAL_METER)]

    def declare(self, app, time_out):
        def with_session(received, session: orm.Session):
            readings, fault = self._begin(received)
            effects = [
                {"subscriber": self.name, "meter": meter, "number": number}
                for meter, number in readings
            ]
            session.execute(sa.insert(Effect), effects)  # a fault must roll these back
            if self.arguments.get("allow_commit"):
                session.commit()
                session.execute(sa.insert(Effect), effects)
                session.rollback()
            if fault is Fault.HANG:
                _hang(time_out)  # and then return, as if it could still commit
            elif fault:
                raise fault.exception()

        def in_thread(received):
            readings, fault = self._begin(received)
            if fault is Fault.HANG:
                _hang(time_out)
            self._finish(readings, fault)

        async def in_task(received):
            readings, fault = self._begin(received)
            if fault is Fault.HANG:
                time_out()
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.Event().wait()
                return  # which must not count as a success
            await asyncio.sleep(0)
            self._finish(readings, fault)

        handlers = {Style.SESSION: with_session, Style.THREAD: in_thread, Style.TASK: in_task}
        types = MeterRead | ReadMeter if MANUAL_METER in self.meters else MeterRead
        app.subscriber(self.name, event_type=types, **self.arguments)(handlers[self.style])

    def _begin(self, received):
        events = received if "batch_size" in self.arguments else [received]
        readings = [
            (MANUAL_METER if isinstance(event, ReadMeter) else event.aggregate_id, event.number)
            for event in events
        ]
        self.calls.append(Call(time.monotonic(), readings))
        for reading in readings:
            if fault := self.faults.get(reading):
                # Any other fault belongs to its event, and recurs until the batch is split.
                if len(readings) == 1 or fault in (Fault.OUTAGE, Fault.HANG):
                    del self.faults[reading]
                return readings, fault
        return readings, None

    def _finish(self, readings, fault):
        if fault:
            raise fault.exception()
        self.applied.extend((time.monotonic(), *reading) for reading in readings)


def _hang(time_out):
    time_out()
    current_call.get().settled.result(4 * PATIENCE.total_seconds())


def planned_faults(generator: random.Random, kinds):
    """Give each kind of fault to two readings."""
    readings = [(meter, number + 1) for meter in METERS for number in range(READINGS_PER_METER)]
    faults = [*kinds, *kinds]
    return dict(zip(generator.sample(readings, len(faults)), faults, strict=True))


@attrs.define
class Workload:
    """Publishes readings, and collects what the subscribers have done with them.

    Attributes:
        published_at: A monotonic time just before each reading's commit.
    """

    engine: sa.Engine
    subscribers: list[Subscriber]
    published_at: dict[tuple[str, int], float] = attrs.Factory(dict)

    def new_worker(self, engine, time_out):
        settings = {
            "outbox.poll-interval": "50ms",
            "durable.poll-interval": "200ms",
            "durable.lease": "1h",  # a takeover on a slow machine would repeat effects
            "durable.shutdown-timeout": "2m",
        }
        tenants = itertools.cycle(["large", "large", "small"])
        app = Application.service(
            "shop",
            engine,
            metadata=Base.metadata,
            events=[MeterRead, ReadMeter],
            settings=settings,
            headers=lambda: {"tenant": next(tenants)},
        )
        for subscriber in self.subscribers:
            subscriber.declare(app, time_out)
        return app

    def publish(self, app, meters):
        """Commit one reading for each entry, in one transaction."""
        with app.session() as session, session.begin():
            if session.get_bind().dialect.name != "sqlite":
                # At MariaDB's default level, the reads below would leave all jobs to the sender.
                session.connection(execution_options={"isolation_level": "READ COMMITTED"})
            for meter_id in meters:
                meter = session.get(Meter, meter_id) or Meter(id=meter_id, readings=0)
                meter.read(session)
                session.add(meter)
                self.published_at[meter_id, meter.readings] = time.monotonic()

    def effects(self):
        """Return the numbers that were applied, in order, by subscriber name and meter."""
        numbers = defaultdict(list)
        query = sa.select(Effect.subscriber, Effect.meter, Effect.number).order_by(Effect.id)
        with self.engine.connect() as connection:
            for name, meter, number in connection.execute(query):
                numbers[name, meter].append(number)
        for subscriber in self.subscribers:
            for _, meter, number in list(subscriber.applied):
                numbers[subscriber.name, meter].append(number)
        return numbers
