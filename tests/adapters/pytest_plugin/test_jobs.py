"""Jobs and ``record_event`` under the tester."""

import contextlib
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from pragmatic_ddd.domain.identifiers import uuid7_text
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import (
    Application,
    DomainEvent,
    Job,
    Router,
    cancel_job,
    enqueue,
    record_event,
)
from pragmatic_ddd_pytest import OutboxTester, assert_events

_MINUTE = dt.timedelta(minutes=1)


class Base(DeclarativeBase): ...


class Member(Base):
    __tablename__ = "members"
    id: Mapped[int] = mapped_column(primary_key=True)


class MemberJoined(DomainEvent, name="tester.member.joined"): ...


class SendMail(Job, name="tester.send-mail"):
    text: str


class Unhandled(Job, name="tester.unhandled"): ...


@pytest.fixture
def sent():
    return []


@pytest.fixture
def app(sent):
    router = Router()

    @router.subscriber("welcome")
    def welcome(event: MemberJoined, session: Session):
        enqueue(session, SendMail(text=f"welcome {event.aggregate_id}"))

    @router.subscriber("mail")
    def mail(job: SendMail):
        if job.text == "invalid":
            raise ValueError(job.text)
        sent.append(job.text)

    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    app = Application.service(
        "shop", engine, metadata=Base.metadata, events=[Unhandled], routers=[router]
    )
    Base.metadata.create_all(engine)
    yield app
    engine.dispose()


@pytest.fixture(params=["commits", "rolls back"])
def outbox(app, request):
    with contextlib.ExitStack() as stack:
        connection = None
        if request.param == "rolls back":
            connection = stack.enter_context(app.engine.connect())
            connection.begin()
        yield stack.enter_context(OutboxTester(app, connection=connection))


def commit_job(app, job, **when):
    with app.session() as session, session.begin():
        enqueue(session, job, **when)


def test_a_recorded_event_leads_to_a_job(app, outbox, sent):
    with app.session() as session, session.begin():
        member = Member(id=1)
        session.add(member)
        record_event(session, member, MemberJoined(aggregate_id=1))

    delivered = outbox.deliver(duplicates=True)

    assert_events(delivered, [MemberJoined(aggregate_id=1), SendMail(text="welcome 1")])
    assert sent == ["welcome 1"]


def test_scheduled_jobs_are_replaced_and_cancelled_on_the_testers_clock(app, outbox, sent):
    commit_job(app, SendMail(aggregate_id="a", text="replaced"), after=_MINUTE)
    commit_job(app, SendMail(aggregate_id="b", text="cancelled"), after=_MINUTE)
    outbox.advance(_MINUTE / 2)
    commit_job(app, SendMail(aggregate_id="a", text="latest"), after=_MINUTE)
    with app.session() as session, session.begin():
        cancel_job(session, SendMail, "b")

    outbox.advance(_MINUTE / 2)
    assert_events(outbox.scheduled(), [SendMail(aggregate_id="a", text="latest")])
    outbox.advance(_MINUTE / 2)

    assert sent == ["latest"]


def test_a_job_that_the_test_passes_waits_for_a_failed_one_with_its_key(app, outbox, sent):
    commit_job(app, SendMail(aggregate_id="a", text="invalid"))

    outbox.deliver(
        SendMail(aggregate_id="a", text="blocked"), SendMail(text="free"), raise_errors=False
    )

    assert sent == ["free"]


def test_a_job_without_a_subscriber_is_rejected_as_in_production(app, outbox):
    with pytest.raises(SubscriptionError, match="has no subscriber"):
        commit_job(app, Unhandled())

    assert outbox.committed() == []


def test_a_job_leaves_no_subscription_behind(app):
    with OutboxTester(app):
        commit_job(app, SendMail(text="undelivered"))

    with app.engine.connect() as connection:
        assert connection.execute(Base.metadata.tables["durable_subscription"].select()).all() == []


def test_the_key_of_a_job_is_compared_only_if_the_expected_job_has_one():
    key = uuid7_text()
    actual = [SendMail(aggregate_id=key, text="hello")]

    assert_events(actual, [SendMail(text="hello")])
    assert_events(actual, [SendMail(aggregate_id=key, text="hello")])
    for other_key in ("other", uuid7_text()):
        with pytest.raises(AssertionError, match="aggregate_id"):
            assert_events(actual, [SendMail(aggregate_id=other_key, text="hello")])
