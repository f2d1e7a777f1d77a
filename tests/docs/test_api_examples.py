"""The examples in the docstrings of the API reference's first page run."""

import ast
import asyncio
import contextlib
import inspect
import re
import textwrap
from collections.abc import Sequence
from datetime import datetime, timedelta
from unittest import mock

import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

import pragmatic_ddd_app
from pragmatic_ddd_app import Application, RetryLater, Router, ScrollPosition, ScrollResult
from pragmatic_ddd_pytest import OutboxTester
from tests.docs.api_entries import FIRST_PAGE, entries
from tests.docs.programs import docstring_shop as shop

_EXAMPLE = re.compile(r"::\n\n((?: {4}.*\n|\n)+)")
_IMPORTS = {
    **{name: getattr(pragmatic_ddd_app, name) for name in pragmatic_ddd_app.__all__},
    **{value.__name__: value for value in (AsyncSession, Sequence, datetime, timedelta, pytest)},
    **vars(shop),
    "sa": sa,
}


@pytest.fixture(scope="module")
def examples():
    docstrings = {
        entry.path: inspect.getdoc(entry.documented) + "\n"
        for entry in entries()
        if entry.page == FIRST_PAGE
    }
    return {
        path: textwrap.dedent("".join(_EXAMPLE.findall(docstring)))
        for path, docstring in docstrings.items()
    }


@pytest.fixture
def service(tmp_path):
    """The objects of a service that has stored order 1."""
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    container = punq.Container()
    app = Application.service(
        "shop",
        engine,
        metadata=shop.Base.metadata,
        events=[shop.DayEnded],
        routers=[shop.router],
        container=container,
    )
    shop.Base.metadata.create_all(engine)
    with app.unit_of_work() as work:
        work.add(shop.Order(id=1, total=200, is_paid=False))
        work.commit()
    with OutboxTester(app), mock.patch.object(Application, "run", autospec=True):
        yield {"app": app, "engine": engine, "container": container}
    engine.dispose()


def test_the_examples_run(examples, service):
    assert any(examples.values())
    for path, source in examples.items():
        if source:
            code = compile(source, path, "exec", flags=ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
            _run(code, service)


def _run(code, service):
    names = _IMPORTS | service | _new_objects()
    if "Application" in code.co_names:
        names.update(Base=shop.Base, router=shop.router)
    if code.co_flags & inspect.CO_COROUTINE:
        asyncio.run(_run_async(code, names))
        return
    with service["app"].unit_of_work() as work, contextlib.suppress(RetryLater):
        exec(code, names | {"work": work})
        work.rollback()  # an example may enqueue a job and leave the commit to its reader
    service["app"].shutdown()


async def _run_async(code, names):
    engine = create_async_engine(names["engine"].url.set(drivername="sqlite+aiosqlite"))
    app = Application.service("shop", engine, metadata=sa.MetaData(), routers=[shop.router])
    try:
        await eval(code, names | {"app": app})
    finally:
        await engine.dispose()


def _new_objects():
    """Return the objects that an example may change, and the values that it takes as given."""

    class Base(orm.DeclarativeBase):
        pass

    position = ScrollPosition(order="id", values=(1,))
    return {
        "Base": Base,
        "metadata": Base.metadata,
        "result": ScrollResult(rows=(), position=position, has_next=True),
        "router": Router(),
        "secret": bytes(32),
        "self": shop.Order(id=2, total=200, is_paid=False),
    }
