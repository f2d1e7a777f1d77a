"""Middleware that takes the session, and a tenant's schema in a handler."""

import contextlib
import secrets

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Retry, SessionScope
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.scopes.host import Note, Write, on_every_database, sync_only
from tests.support.databases import EVERY_DATABASE

on_postgresql = pytest.mark.parametrize("url", EVERY_DATABASE[1:2], indirect=True)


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


def test_a_task_can_begin_the_transaction_that_middleware_has_used(host, tenant):
    def write(job: Write):
        for text in ("first", "second"):
            with host.scoped.begin(), host.scoped.begin_nested():
                host.scoped.add(Note(text=text))
        raise ValueError

    async def write_async(job: Write):
        for text in ("first", "second"):
            async with host.scoped.begin(), host.scoped.begin_nested():
                host.scoped.add(Note(text=text))
        raise ValueError

    subscribe = host.router.subscriber("write", retry=Retry(attempts=1))
    subscribe(write_async if host.is_async else write)

    host.deliver(middleware=[selecting(host, tenant), SessionScope(host.scoped)])

    assert host.notes(f"{tenant}.notes") == ["first", "second"]


@sync_only
@on_postgresql
def test_pending_changes_are_written_before_the_middleware_ends(host, tenant):
    @contextlib.contextmanager
    def select(context, session):
        session.execute(sa.text(f"SET search_path = {tenant}"))
        yield
        session.connection().exec_driver_sql("RESET search_path")

    @host.task
    def moved(job: Write):
        host.session.add(Note(text="scoped"))

    @host.task
    def atomic(job: Write, session: orm.Session):
        session.add(Note(text="parameter"))

    host.deliver(middleware=[select, SessionScope(host.scoped)])

    assert host.notes() == []
    assert host.notes(f"{tenant}.notes") == ["parameter", "scoped"]


@sync_only
@on_postgresql
def test_a_rollback_under_allow_commit_keeps_the_middlewares_statements(host, tenant, caplog):
    @contextlib.contextmanager
    def select(context, session):
        session.execute(sa.text(f"SET LOCAL search_path = {tenant}"))
        yield

    @host.router.subscriber("write", allow_commit=True)
    def write(job: Write, session: orm.Session):
        session.rollback()
        session.add(Note(text=job.text))

    host.deliver(middleware=[select])

    assert host.notes() == []
    assert host.notes(f"{tenant}.notes") == ["note"]
    assert caplog.messages == []


@on_postgresql
@pytest.mark.parametrize(
    "statement", ["SET LOCAL search_path = {}", "SELECT set_config('search_path', :name, true)"]
)
def test_local_settings_outlast_a_real_commit_but_not_the_attempt(host, tenant, statement):
    schemas = [tenant]

    @contextlib.contextmanager
    def select(context, session):
        if schemas:
            host.session.execute(sa.text(statement.format(tenant)), {"name": schemas.pop()})
        yield

    @host.task
    def write(job: Write):
        host.session.commit()
        host.session.add(Note(text="note"))

    host.deliver("first", "second", middleware=[select, SessionScope(host.scoped)])

    assert host.notes(f"{tenant}.notes") == ["note"]
    assert host.notes() == ["note"]
