"""Handlers that are not plain annotated functions."""

import functools
from unittest import mock

import pytest

from pragmatic_ddd_local import InMemoryEventManager
from tests.adapters.app.shop import Paid, an_app, database

PAID = Paid(aggregate_id="1", cents=5)


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


class Packer:
    def __init__(self, record):
        self.record = record

    def __call__(self, event: "Paid", session: "Undefined" = None):  # noqa: F821
        self.record(event, session)


def with_options(record, event, session=None, *, mailer):
    record(event, session)


@pytest.mark.parametrize(
    "shape",
    [
        Packer,
        lambda record: Packer(record).__call__,
        lambda record: functools.partial(with_options, record, mailer=None),
        lambda record: mock.Mock(side_effect=record),
        lambda record: lambda *arguments, **options: record(*arguments),
    ],
    ids=["object", "method", "partial", "mock", "varargs"],
)
def test_any_callable_gets_the_event_and_keeps_its_defaults(engine, outbox_tester, shape):
    app, seen = an_app(engine), []
    handler = shape(lambda event, session=None: seen.append((event, session)))
    app.subscriber("it", event_type=Paid)(handler)

    outbox_tester(app).deliver(PAID)

    assert seen == [(PAID, None)]


def test_the_startup_log_accepts_an_event_manager_with_its_own_topics_attribute(engine):
    class Manager:
        topics = ("shop",)
        intake_group = "shop"

        def __init__(self, serializer):
            self.wrapped = InMemoryEventManager(serializer)

        def store_with(self, intake): ...

        def __getattr__(self, name):
            return getattr(self.wrapped, name)

    app = an_app(engine, event_manager=Manager)
    app.subscriber("it", event_type=Paid)(lambda event: None)

    with app:
        assert app.is_running
