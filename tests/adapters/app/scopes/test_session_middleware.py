"""Middleware that takes the session, and a tenant's schema in a handler."""

import contextlib
import secrets

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import SessionScope
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.scopes.host import Note, Write, on_every_database, sync_only


@pytest.fixture
def tenant(host, tmp_path):
    name = f"tenant_{secrets.token_hex(6)}"
    is_sqlite = host.observer.name == "sqlite"

    def attach(connection, _):
        connection.cursor().execute(f"ATTACH '{tmp_path}/tenant.db' AS {name}")

    for engine in (host.observer, host.engine) if is_sqlite else ():
        sa.event.listen(getattr(engine, "sync_engine", engine), "connect", attach)
    with host.observer.begin() as connection:
        if not is_sqlite:
            connection.exec_driver_sql(f"CREATE SCHEMA {name}")
        connection.exec_driver_sql(f"CREATE TABLE {name}.notes (text varchar(50))")
    yield name
    if not is_sqlite:
        with host.observer.begin() as connection:
            connection.exec_driver_sql(f"DROP TABLE {name}.notes")
            connection.exec_driver_sql(f"DROP SCHEMA {name}")


def selecting(host, tenant):
    options = {"schema_translate_map": {None: tenant}}

    @contextlib.contextmanager
    def select(context, session):
        session.connection(execution_options=options)
        yield

    @contextlib.asynccontextmanager
    async def select_async(context, session):
        await session.connection(execution_options=options)
        yield

    return select_async if host.is_async else select


@on_every_database
def test_middleware_selects_the_schema_for_the_whole_attempt(host, tenant, caplog):
    @host.task
    def moved(job: Write):
        host.session.add(Note(text="first"))
        host.session.commit()
        host.session.add(Note(text="after commit"))
        host.session.commit()
        host.scoped.registry.clear()  # as remove() does
        host.session.add(Note(text="after remove"))

    @host.task
    def atomic(job: Write, session: host.session_class):
        session.add(Note(text="parameter"))

    host.deliver(middleware=[selecting(host, tenant), SessionScope(host.scoped)])

    assert host.notes(f"{tenant}.notes") == ["after commit", "after remove", "first", "parameter"]
    assert host.notes() == []
    assert caplog.messages == []


@sync_only
def test_a_handlers_schema_does_not_stay_on_the_connection_of_a_test(host, tenant):
    @host.task
    def write(job: Write, session: orm.Session):
        session.connection(execution_options={"schema_translate_map": {None: tenant}})
        session.add(Note(text=job.text))

    app = host.create()
    with host.engine.connect() as connection:
        connection.begin()
        with OutboxTester(app, connection=connection) as tester:
            host.store()
            tester.deliver()

        assert connection.scalar(sa.text(f"SELECT text FROM {tenant}.notes")) == "note"
        assert connection.scalar(sa.select(Note.text)) is None


def test_it_needs_a_session_and_cannot_suppress_a_failure(host):
    entered = set()

    def suppress(context, session):
        entered.add(context.subscriber)
        return contextlib.suppress(ValueError)

    @host.task
    def without_session(job: Write): ...

    @host.task
    def write(job: Write, session: host.session_class):
        session.add(Note(text=job.text))
        raise ValueError

    assert len(host.deliver(middleware=[suppress])) == 1
    assert entered == {"write"}
    assert host.notes() == []
