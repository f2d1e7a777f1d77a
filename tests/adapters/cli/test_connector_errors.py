"""The commands report a failing token service as they report a database that is down."""

import itertools
import sys
import types

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support.durable.fixtures import database, database_named
from tests.support.durable.service import an_app, on_postgresql

__all__ = ["cli", "database", "database_named", "pytestmark"]

FAILURE = "TokenError: 503 from the token service"


class TokenError(Exception):
    pass


@pytest.fixture(params=["psycopg", "asyncpg"])
def app_with_tokens(request, database, monkeypatch):
    """A function that returns the target of an application which gets only so many tokens."""
    url = database.url.set(drivername=f"postgresql+{request.param}")
    engine = sa.create_engine(url) if request.param == "psycopg" else create_async_engine(url)
    requests = itertools.count()

    def create(tokens):
        @sa.event.listens_for(getattr(engine, "sync_engine", engine), "do_connect")
        def provide_token(*_):
            if next(requests) >= tokens:
                raise TokenError("503 from the token service")

        module = types.ModuleType("shop_with_tokens")
        module.app = an_app(engine)
        monkeypatch.setitem(sys.modules, module.__name__, module)
        return f"{module.__name__}:app"

    return create


@on_postgresql
def test_doctor_finishes_its_report_if_a_later_connect_fails(cli, app_with_tokens):
    result = cli("doctor --app", app_with_tokens(1))

    assert result.err == ""
    assert f"the check could not be completed: {FAILURE}" in result.out
    assert "ok       schema" in result.out


@on_postgresql
@pytest.mark.parametrize("command", ["doctor", "status --check"])
def test_no_connection_at_all_is_one_line(cli, app_with_tokens, command):
    cli(f"{command} --app", app_with_tokens(0)).assert_error(1, FAILURE)
