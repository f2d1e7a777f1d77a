"""``events check`` and ``events lock`` in a service that receives another service's event."""

import json

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Job, Saga, handles, starts_with
from pragmatic_ddd_app import Application, JavaFormat, Router, Versioned
from tests.adapters.cli.test_commands import cli
from tests.adapters.cli.test_contracts import (
    FILE,
    Code,
    Line,
    Three,
    Two,
    directions,
    events,
    in_cents,
)

__all__ = ["cli", "events"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

ShortLine = attrs.make_class(
    "Line", {"sku": attrs.field(type=str, validator=attrs.validators.max_len(3))}
)


class Consumer(Code):
    """One release of a service with a subscriber for each of ``topics``."""

    topics = ("shop",)
    broker = "rocketmq://127.0.0.1:9876"  # it is never contacted
    formats = None
    is_recurring = False

    def router(self):
        router = Router()
        for index, topic in enumerate(self.topics):

            def handle(event):
                raise AssertionError("a check runs no handler")

            handle.__annotations__["event"] = self.event
            router.subscriber(f"subscriber-{index}", topic=topic)(handle)
        return router

    def app(self):
        app = Application.service(
            "billing",
            sa.create_engine("sqlite:///missing/billing.db"),
            metadata=sa.MetaData(),
            events=[self.event],
            routers=[self.router()],
            serializer=None if self.upcaster is None else self.serializer(),
            **({"broker": self.broker, "topic": "billing"} if self.broker else {}),
            formats=self.formats,
        )
        if self.is_recurring:
            app.recurring(
                "tick", "0 3 * * *", event=lambda _: self.event(aggregate_id="1", cents=1)
            )
        return app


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
    rejected = events(new, "lock")
    assert rejected.code == 1
    assert "--consumers-ready" not in rejected.out + rejected.err
    assert FILE.read_bytes() == locked


def test_a_dropped_field_stays_locked(events):
    Code(a=int, b=str).lock()
    events(Consumer(a=int), "lock")

    assert directions(events(Consumer(a=int, b=(int, 0)), "check --json")) == {"stored"}


@pytest.mark.parametrize(
    ("releases", "new"),
    [
        pytest.param([Code(a=int)], Consumer(a=int, b=str), id="required field"),
        pytest.param(
            [Code(a=int)], Consumer("shop.new", aliases=("shop.paid",), b=str), id="alias"
        ),
        pytest.param([Code(a=int)], Consumer(b=(int, 0)), id="lost value"),
        pytest.param([Code(), Consumer(a=(int, 0))], Consumer(a=(int, 1)), id="default"),
        pytest.param([Code(a=Line)], Consumer(a=ShortLine), id="constraint"),
    ],
)
def test_a_consumer_is_not_advised_to_invent_a_version(events, releases, new):
    for release in releases:
        assert events(release, "lock").code == 0

    (found,) = json.loads(events(new, "check --json").out)["breaks"]

    assert "version" not in found["fix"]
    assert "events lock --forget shop.paid" in found["fix"]
    assert events(new, "lock --forget shop.paid").code == 0


def test_a_passing_producer_check_is_no_reason_to_forget_stored_events(events):
    """The producer forgets a schema when its own rows are gone, but the consumer may have some."""
    second_version().lock()
    FILE.rename("producer.json")
    Code(b=int).lock()

    assert events(second_version(), "check --producer producer.json").code == 0
    assert "; if no such event is stored any more, run" in events(second_version(), "check").out


def test_a_field_that_the_producer_added_later_is_not_to_be_forgotten(events):
    Code(a=int, b=str).lock()  # the producer has forgotten the schema without b
    FILE.rename("producer.json")
    Code(a=int).lock()
    new = Consumer(a=int, b=str)

    assert events(new, "check --producer producer.json").code == 0
    (found,) = json.loads(events(new, "check --json").out)["breaks"]
    assert "--producer" not in found["fix"]
    assert "if the producer has always sent such a field, run" in found["fix"]


@pytest.mark.parametrize(
    "new", [second_version(), second_version(name="shop.new", aliases=("shop.paid",))]
)
def test_a_version_that_the_producer_lacks_is_named_but_passes(events, new):
    command = f"check --strict --producer {FILE}"
    Code(a=int).lock()

    ahead = events(new, command)

    assert ahead.code == 0
    assert "shop.paid: the producer does not have version 2 yet, only 1" in ahead.err
    assert events(second_version(), "lock").code == 0
    assert events(new, command).err == ""


def test_a_misspelled_or_removed_class_gets_a_consumers_advice_too(events):
    Code(a=int).lock()
    misspelled = Consumer("shop.payed", a=int)

    stored, consumers = json.loads(events(misspelled, "check --json").out)["breaks"]

    assert "correct a misspelled name" in stored["fix"]
    assert "none, if this service only received it" in consumers["fix"]
    assert events(misspelled, "lock --forget shop.paid --consumers-ready shop.paid").code == 0


def test_a_consumer_may_read_a_field_that_the_producer_has_always_sent(events):
    Code(a=int).lock()

    assert "producer has always sent" in events(Consumer(a=int, b=str), "check").out


@pytest.mark.parametrize("command", ["check", "lock"])
def test_a_change_that_passes_only_for_a_received_event_is_named(events, command):
    """Without production's topic setting, the service's own event can look received."""
    Code(a=int).lock()

    assert events(Consumer(a=int), command).err == ""
    passed = events(second_version(), command)

    assert passed.code == 0
    assert "shop.paid: not checked against consumers" in passed.err


def test_the_option_that_earlier_releases_required_is_still_accepted(events):
    Code(a=int).lock()

    locked = events(second_version(), "lock --consumers-ready shop.paid")

    assert (locked.code, locked.err) == (0, "")
    assert events(second_version(), "check --strict").code == 0
    assert events(second_version(), "lock --consumers-ready shop.paid").code == 2


@pytest.mark.parametrize(
    "declared",
    [
        {"topics": ()},
        {"topics": (None,)},
        {"topics": ("billing",)},
        {"topics": ("shop", None)},
        {"topics": (["shop", "billing"],)},
        {"broker": None},
        {"is_recurring": True},
    ],
    ids=str,
)
def test_an_event_that_the_service_may_publish_protects_its_consumers(events, declared):
    Code(a=int).lock()
    new = second_version()
    vars(new).update(declared)

    assert directions(events(new, "check --json")) == {"consumers"}


@pytest.mark.parametrize("is_sent", [True, False], ids=["sent", "read from its own topic"])
def test_an_event_on_a_java_topic_protects_its_consumers(events, is_sent):
    Code(a=int).lock()
    new = second_version()
    new.topics = ("shop",) if is_sent else ("billing",)
    send_to = {new.event: "mail"} if is_sent else {}
    new.formats = {"billing": JavaFormat({"Paid": new.event}, send_to=send_to)}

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
