"""Wrapping and overriding SQLAlchemy's methods."""

import functools
import inspect

import pytest
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods, wrap_method


@pytest.fixture
def session_class():
    class OwnSession(Session):
        def merge(self, instance):
            return [instance]

    return OwnSession


def prepending(label):
    return lambda proceed, *args, **kwargs: [label, *proceed(*args, **kwargs)]


def test_callbacks_share_one_wrapper_and_the_latest_runs_first(session_class):
    method = session_class.merge

    wrap_method(session_class, "merge", prepending("earlier"))
    wrap_method(session_class, "merge", prepending("later"))

    assert session_class().merge(instance="method") == ["later", "earlier", "method"]
    assert session_class.merge.__wrapped__ is method


def test_the_wrapper_of_another_library_keeps_its_position(session_class):
    wrap_method(session_class, "merge", prepending("earlier"))
    inner = session_class.merge
    session_class.merge = functools.wraps(inner)(lambda *args: ["other", *inner(*args)])

    wrap_method(session_class, "merge", prepending("later"))

    assert session_class().merge("method") == ["later", "other", "earlier", "method"]


def test_an_async_method_stays_async_for_a_mock_with_a_spec():
    class OwnSession(AsyncSession):
        async def close(self):
            pass

    async def callback(proceed, session):
        await proceed(session)

    wrap_method(OwnSession, "close", callback)

    assert inspect.iscoroutinefunction(OwnSession.close)


def test_nested_overrides_restore_the_previous_method():
    session = Session()
    restore_outer = override_methods(session, {"commit": lambda: "outer"})
    restore_inner = override_methods(session, {"commit": lambda: "inner"})
    assert session.commit() == "inner"

    restore_inner()
    assert session.commit() == "outer"

    restore_outer()
    assert "commit" not in vars(session)
