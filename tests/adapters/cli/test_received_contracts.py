"""``events check`` and ``events lock`` in a service that receives another service's event."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Job, Saga, handles, starts_with
from pragmatic_ddd_app import Application, Router, Versioned
from tests.adapters.cli.test_commands import cli
from tests.adapters.cli.test_contracts import FILE, Code, Three, Two, directions, events, in_cents

__all__ = ["cli", "events"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


class Consumer(Code):
    """One release of a service with a subscriber for each of ``topics``."""

    topics = ("shop",)
    broker = "rocketmq://127.0.0.1:9876"  # it is never contacted

    def router(self):
        router = Router()
        for index, topic in enumerate(self.topics):

            def handle(event):
                raise AssertionError("a check runs no handler")

            handle.__annotations__["event"] = self.event
            router.subscriber(f"subscriber-{index}", topic=topic)(handle)
        return router

    def app(self):
        return Application.service(
            "billing",
            sa.create_engine("sqlite:///missing/billing.db"),
            metadata=sa.MetaData(),
            events=[self.event],
            routers=[self.router()],
            serializer=None if self.upcaster is None else self.serializer(),
            **({"broker": self.broker, "topic": "billing"} if self.broker else {}),
        )


def second_version(**options):
    return Consumer(version=2, up=in_cents, cents=int, **options)


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(Code(a=int), second_version(), id="version"),
        pytest.param(Code(a=int, b=str), Consumer(a=int), id="dropped field"),
        pytest.param(Code(a=Two), Consumer(a=Three), id="wider type"),
        pytest.param(Code(a=int), Consumer("shop.new", aliases=("shop.paid",), a=int), id="name"),
    ],
)
def test_a_consumer_may_change_first(events, old, new):
    old.lock()  # as earlier releases wrote it

    assert directions(events(new, "check --json")) == set()
    assert directions(events(new, f"check --json --producer {FILE}")) == set()
    assert events(new, "check --strict").code == 1
    assert events(new, "lock").code == 0
    assert events(new, "check --strict").code == 0


@pytest.mark.parametrize(
    ("old", "new"),
    [
        pytest.param(Code(a=int), Consumer(version=2, cents=int), id="no upcaster"),
        pytest.param(Code(b=int), second_version(), id="failing upcaster"),
        pytest.param(Code(a=int), Consumer(a=int, b=str), id="required field"),
        pytest.param(Code(a=int | None), Consumer(a=int), id="narrower type"),
        pytest.param(Code(version=2, up=in_cents, cents=int), Consumer(a=int), id="older version"),
    ],
)
def test_a_consumer_must_still_read_what_is_stored_or_sent(events, old, new):
    old.lock()
    locked = FILE.read_bytes()

    assert directions(events(new, "check --json")) == {"stored"}
    assert directions(events(new, f"check --json --producer {FILE}")) == {"producer"}
    assert events(new, "lock").code == 1
    assert FILE.read_bytes() == locked


def test_a_dropped_field_stays_locked(events):
    Code(a=int, b=str).lock()
    events(Consumer(a=int), "lock")

    assert directions(events(Consumer(a=int, b=(int, 0)), "check --json")) == {"stored"}


def test_a_consumer_is_not_advised_to_invent_a_version(events):
    Code(a=int).lock()
    new = Consumer(a=int, b=str)

    advice = events(new, "check").out

    assert "add a version" not in advice
    assert "`events check --producer FILE` passes, run `events lock --forget shop.paid`" in advice
    assert events(new, "lock --forget shop.paid").code == 0


def test_the_option_that_earlier_releases_required_is_still_accepted(events):
    Code(a=int).lock()

    locked = events(second_version(), "lock --consumers-ready shop.paid")

    assert locked.code == 0
    assert "--consumers-ready is not needed" in locked.err
    assert events(second_version(), "check --strict").code == 0


@pytest.mark.parametrize(
    "declared",
    [
        {"topics": ()},
        {"topics": (None,)},
        {"topics": ("billing",)},
        {"topics": ("shop", None)},
        {"topics": (["shop", "billing"],)},
        {"broker": None},
    ],
    ids=str,
)
def test_an_event_that_the_service_may_publish_protects_its_consumers(events, declared):
    Code(a=int).lock()
    new = second_version()
    vars(new).update(declared)

    assert directions(events(new, "check --json")) == {"consumers"}


def test_a_job_protects_its_consumers(events):
    Code(base=Job, a=int).lock()

    assert directions(events(second_version(base=Job), "check --json")) == {"consumers"}


def test_a_timeout_protects_its_consumers(events):
    class Base(orm.DeclarativeBase):
        pass

    class Started(DomainEvent, name="billing.started"):
        pass

    class WithSaga(Consumer):
        def router(self):
            router = Router()
            router.saga(Reminder, topic={self.event: None})
            return router

    Code(a=int, b=str).lock()
    new = WithSaga(a=int)

    class Reminder(Base, Versioned, Saga, name="billing.reminder"):
        __tablename__ = "reminders"
        id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

        @starts_with(lambda event: event.aggregate_id)
        def start(self, event: Started): ...

        @handles(lambda event: event.aggregate_id)
        def time_out(self, event: new.event): ...

    assert directions(events(new, "check --json")) == {"consumers"}
