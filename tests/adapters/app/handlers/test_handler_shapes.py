"""Handlers that are not plain annotated functions."""

import functools
from typing import Annotated, Any
from unittest import mock

import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_local import InMemoryEventManager
from tests.adapters.app.shop import Paid, database, plain_app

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


@pytest.mark.parametrize("inbox", [False, True])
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
def test_any_callable_gets_the_event_and_only_the_inbox_session(
    engine, outbox_tester, shape, inbox
):
    app, seen = plain_app(engine), []
    handler = shape(lambda event, session=None: seen.append((event, session)))
    app.subscriber("it", event_type=Paid, inbox=inbox)(handler)

    outbox_tester(app).deliver(PAID)

    assert [(event, isinstance(argument, orm.Session)) for event, argument in seen] == [
        (PAID, inbox)
    ]


@pytest.mark.parametrize(
    "annotation",
    [Any, int, list[int], "not.defined", AsyncSession | None, Annotated[Any, {}], sqlmodel.Session],
    ids=str,
)
def test_the_inbox_passes_its_session_whatever_the_annotation(engine, outbox_tester, annotation):
    url = engine.url.set(drivername="sqlite+aiosqlite")
    app, seen = plain_app(create_async_engine(url, poolclass=sa.NullPool)), []

    @app.subscriber("it", inbox=True)
    async def handle(event: Paid, session: annotation):
        seen.append(isinstance(session, AsyncSession))

    outbox_tester(app).deliver(PAID)

    assert seen == [True]


def test_the_startup_log_accepts_an_event_manager_with_its_own_topics_attribute(engine):
    class Manager(InMemoryEventManager):
        topics = ("shop",)

    app = plain_app(engine, event_manager=Manager)
    app.subscriber("it", event_type=Paid)(lambda event: None)

    with app:
        assert app.is_running
