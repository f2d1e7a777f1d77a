"""Common first mistakes get a message that names them, and their correct neighbours get none."""

import asyncio
import contextvars
import dataclasses
import json
import logging
import sys
import threading
import types
from unittest import mock

import attr
import attrs
import httpx
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession

from pragmatic_ddd.application.logs import disabled_loggers
from pragmatic_ddd.errors import (
    ConfigurationError,
    EventSerializationError,
    EventTypeError,
    ForeignEventError,
    SubscriptionError,
)
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Job, Router, enqueue
from pragmatic_ddd_cli import main


class OrderPaid(DomainEvent, name="beginner.order.paid"):
    pass


class SendReceipt(Job, name="beginner.send-receipt"):
    pass


@pytest.fixture
def new_app(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    created = []

    def create(**options):
        metadata = sa.MetaData()
        app = Application.service("shop", engine, metadata=metadata, **options)
        metadata.create_all(engine)
        created.append(app)
        return app

    yield create
    for app in created:
        app.store.close()
    engine.dispose()


def router_for(event_type, handler=lambda _: None):
    router = Router()
    router.subscriber("mail", event_type=event_type)(handler)
    return router


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def test_a_forgotten_router_is_reported_at_the_start(new_app, caplog):
    with new_app(events=[OrderPaid]):
        (message,) = warnings_in(caplog)

    assert "no subscriber and no broker" in message
    assert "routers=" in message


@pytest.mark.parametrize("options", [{"roles": "write"}, {"routers": [router_for(SendReceipt)]}])
def test_an_event_without_a_subscriber_is_otherwise_no_problem(new_app, caplog, options):
    with new_app(events=[OrderPaid], **options) as app:
        assert app.diagnose() == []

    assert warnings_in(caplog) == []


def test_doctor_lists_events_without_a_subscriber_and_passes(new_app, monkeypatch, capsys):
    app = new_app(events=[OrderPaid], routers=[router_for(SendReceipt)])
    monkeypatch.setitem(sys.modules, "beginner", types.SimpleNamespace(app=app))
    command = ["doctor", "--strict", "--app", "beginner:app"]

    assert main(command) == 0
    assert "no subscriber in this application: beginner.order.paid\n" in capsys.readouterr().out
    assert main([*command, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["unsubscribed_events"] == ["beginner.order.paid"]


def send_receipt(app):
    with app.session() as session, session.begin():
        enqueue(session, SendReceipt())


@pytest.fixture
def busy_app(new_app):
    """An application that always has a backlog, because each job enqueues another."""
    router = router_for(SendReceipt, lambda _: send_receipt(app))
    app = new_app(routers=[router])
    return app


@pytest.mark.parametrize("is_async", [False, True])
def test_a_block_for_each_request_that_leaves_jobs_is_reported_once(busy_app, caplog, is_async):
    async def async_request():
        async with busy_app:
            send_receipt(busy_app)

    counts = []
    for _ in range(3):
        if is_async:
            asyncio.run(async_request())
        else:
            with busy_app:
                send_receipt(busy_app)
        counts.append(len(warnings_in(caplog)))

    assert counts == [0, 1, 1]
    assert "lifespan=app.lifespan" in caplog.text


def test_a_server_that_restarts_with_a_backlog_is_quiet(busy_app, caplog):
    for _ in range(2):
        with busy_app:
            request_context = contextvars.Context()
            request_context.run(send_receipt, busy_app)

    assert warnings_in(caplog) == []


def test_blocks_inside_a_running_application_are_quiet(busy_app, caplog):
    for _ in range(2):
        busy_app.start()
        with busy_app:
            send_receipt(busy_app)
        busy_app.shutdown()

    assert warnings_in(caplog) == []


def test_blocks_whose_jobs_have_run_are_quiet(new_app, caplog):
    calls = threading.Semaphore(0)
    app = new_app(routers=[router_for(SendReceipt, lambda _: calls.release())])
    for _ in range(2):
        with app:
            send_receipt(app)
            assert calls.acquire(timeout=60)

    assert warnings_in(caplog) == []


@pytest.mark.parametrize(("events", "error"), [([], TypeError), ([OrderPaid], SubscriptionError)])
def test_a_job_without_a_name_is_told_to_get_one(new_app, events, error):
    class Unnamed(Job):
        pass

    with pytest.raises(error, match=r'has no name.*class Unnamed\(Job, name="..."\)'):
        new_app(events=events, routers=[router_for(Unnamed)])


def test_a_base_class_is_told_to_be_listed(new_app):
    class MailJob(Job):
        pass

    class SendMail(MailJob, name="beginner.send-mail"):
        pass

    with pytest.raises(SubscriptionError, match=r"MailJob to .*events=.*includes its subclasses"):
        new_app(events=[OrderPaid], routers=[router_for(MailJob)])
    new_app(events=[SendMail], routers=[router_for(MailJob)])


def test_a_web_server_that_is_given_the_application_names_the_mistake(new_app):
    app = new_app(events=[OrderPaid])
    request = httpx.Request("GET", "http://localhost/")

    with pytest.raises(TypeError, match="not a web application"):
        httpx.WSGITransport(app).handle_request(request)
    with pytest.raises(TypeError, match="not a web application"):
        asyncio.run(httpx.ASGITransport(app).handle_async_request(request))


def test_code_that_accepts_an_application_or_its_factory_keeps_working(new_app):
    app = new_app(events=[OrderPaid])

    assert (app() if callable(app) else app) is app


@pytest.mark.parametrize(
    "session", [mock.Mock(spec=AsyncSession), mock.MagicMock(), mock.create_autospec(orm.Session)]
)
def test_a_mocked_session_is_told_what_to_patch(session):
    with pytest.raises(TypeError, match="patch enqueue or record_event"):
        enqueue(session, SendReceipt())


def test_a_composite_key_is_told_to_pass_one_column():
    with pytest.raises(TypeError, match="pass one column of the key"):
        OrderPaid(aggregate_id=(1, 2))
    assert "one column of the key" in str(ForeignEventError("follows", (1, 2), "followed", "1/2"))


@pytest.mark.parametrize(
    ("prefix", "reports"), [("pragmatic_ddd", 1), ("pragmatic_ddd.application", 0)]
)
def test_disabled_loggers_are_reported_once(new_app, monkeypatch, capsys, prefix, reports):
    app = new_app(events=[OrderPaid], roles=[])
    disabled_loggers._write_once.cache_clear()
    names = [name for name in logging.root.manager.loggerDict if name.startswith(prefix)]
    for name in names:
        monkeypatch.setattr(logging.getLogger(name), "disabled", True)

    for _ in range(2):
        with app:
            pass

    fix = "disable_existing_loggers=False"
    assert capsys.readouterr().err.count(fix) == reports
    assert sum(fix in finding.fix for finding in app.diagnose()) == reports
    assert all(logging.getLogger(name).disabled for name in names)


def test_a_collected_job_needs_the_id_of_its_aggregate():
    class Checkout(AggregateRoot, name="beginner.checkout"):
        pass

    with pytest.raises(ForeignEventError, match=r"aggregate_id=self\.id"):
        Checkout(id=1).collect_event(SendReceipt())


@pytest.mark.parametrize(
    "decorator",
    [
        attrs.frozen,
        attrs.define,
        dataclasses.dataclass(frozen=True, slots=True),
    ],
)
def test_a_decorator_that_would_change_an_event_is_rejected(decorator):
    class Priced(DomainEvent, name="beginner.priced"):
        cents: int = 1
        currency: str

    with pytest.raises(TypeError, match="remove its decorator"):
        decorator(Priced)


@pytest.mark.parametrize(
    "decorator",
    [
        dataclasses.dataclass,
        dataclasses.dataclass(frozen=True),
        attrs.frozen(slots=False),
        attr.s(auto_attribs=True, kw_only=True, init=False),
    ],
)
def test_a_decorator_without_slots_leaves_an_event_unchanged(new_app, decorator):
    @decorator
    class Priced(DomainEvent, name="beginner.priced"):
        cents: int = 1

    class Repriced(Priced, name="beginner.repriced"):
        pass

    encoding = new_app(events=[Priced, Repriced]).outbox.encoding
    for event in (Priced(aggregate_id=1), Repriced(aggregate_id=1)):
        assert encoding.decode(encoding.encode(event, aggregate_type="order")) == event
        assert event != attrs.evolve(event, aggregate_id=2)
        with pytest.raises(AttributeError):
            event.aggregate_id = "2"


def test_a_pydantic_base_of_an_event_is_named(new_app):
    class Priced(DomainEvent, pydantic.BaseModel, name="beginner.priced"):
        pass

    with pytest.raises(EventTypeError, match="remove BaseModel"):
        new_app(events=[Priced])


def test_an_unknown_event_suggests_its_router(new_app):
    encoding = new_app(events=[SendReceipt]).outbox.encoding

    with pytest.raises(EventSerializationError, match="routers="):
        encoding.encode(OrderPaid(aggregate_id=1), aggregate_type="order")


def test_a_short_grace_period_names_the_setting_that_allows_it(new_app):
    with pytest.raises(ConfigurationError, match=r"event\.local\.longest-call"):
        new_app(events=[OrderPaid], settings={"outbox.grace": "5s"}).start()

    settings = {"outbox.grace": "5s", "event.local.longest-call": "2s"}
    with new_app(routers=[router_for(OrderPaid)], settings=settings):
        pass


def test_an_event_and_its_base_can_both_be_frozen_dataclasses():
    @dataclasses.dataclass(frozen=True)
    class PriceEvent(DomainEvent):
        cents: int = 1

    @dataclasses.dataclass(frozen=True)
    class Priced(PriceEvent, name="beginner.priced"):
        currency: str

    class Repriced(Priced, name="beginner.repriced"):
        pass

    for event_class in (Priced, Repriced):
        event = event_class(aggregate_id=1, currency="EUR")
        assert attrs.asdict(attrs.evolve(event, cents=2)) == attrs.asdict(event) | {"cents": 2}
        for name in ("aggregate_id", "cents", "currency"):
            with pytest.raises(AttributeError):
                setattr(event, name, "changed")


def test_an_event_cannot_be_a_frozen_pydantic_dataclass():
    pydantic_dataclasses = pytest.importorskip("pydantic.dataclasses")

    @pydantic_dataclasses.dataclass(frozen=True)
    class Priced(DomainEvent, name="beginner.priced"):
        cents: int

    with pytest.raises(TypeError, match="pydantic dataclass: remove its decorator"):
        Priced(aggregate_id=1, cents=1)


def test_a_writer_without_a_broker_logs_what_it_does(new_app, caplog):
    caplog.set_level(logging.INFO)

    with new_app(events=[OrderPaid], roles="write"):
        assert "application started: it stores events" in caplog.text


def passing_everything(function):
    return lambda *arguments: function(*arguments)  # noqa: PLW0108  # a wrapper on purpose


def naming_parameters(function):
    return lambda first, second: function(first, second)  # noqa: PLW0108


@pytest.mark.parametrize("decorator", [passing_everything, naming_parameters])
def test_a_decorator_without_wraps_is_named(new_app, decorator):
    @decorator
    def handle(event: OrderPaid, session: orm.Session) -> None:
        pass

    app = new_app(events=[OrderPaid])

    with pytest.raises(SubscriptionError, match=r"no annotation.*must use functools\.wraps"):
        app.subscriber("mail")(handle)
    with app, pytest.raises(TypeError, match=r"must use functools\.wraps"):
        app.execute(handle, OrderPaid(aggregate_id="1"))
