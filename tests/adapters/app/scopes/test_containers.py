"""Services from dishka, and from async factories of punq."""

import asyncio
import contextlib
from collections.abc import Awaitable, Iterator
from typing import NewType

import dishka
import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import SubscriptionError, UnitOfWorkError
from pragmatic_ddd_app import MessageContext, SessionScope
from pragmatic_ddd_app.session_arguments import sync_session_of
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.scopes.host import Note, Write, on_every_database, sync_only

MainSession = NewType("MainSession", object)


class Notebook:
    def __init__(self, session):
        self.session = sync_session_of(session)


def services_of(host, closed, *, key=None, overrides=True):
    key = key or host.session_class

    def notebook(session: key) -> Iterator[Notebook]:
        error = yield Notebook(session)
        closed.append(error and str(error))

    def new_session() -> key:
        return host.scoped.session_factory()

    web = dishka.Provider(scope=dishka.Scope.REQUEST)
    web.provide(new_session)
    web.provide(notebook)
    worker = dishka.Provider(scope=dishka.Scope.REQUEST)
    if overrides:
        worker.from_context(provides=key, override=True)
    return (dishka.make_async_container if host.is_async else dishka.make_container)(web, worker)


def write_note(job: Write, notebook: Notebook):
    notebook.session.add(Note(text=job.text))


@on_every_database
def test_each_attempt_has_a_scope_in_the_handlers_transaction(host, caplog):
    closed = []
    services = services_of(host, closed)

    @host.task
    def write(job: Write, notebook: dishka.FromDishka[Notebook], context: MessageContext):
        notebook.session.execute(sa.insert(Note).values(text=f"attempt {context.attempt}"))
        if context.attempt == 1:
            raise ValueError("halfway")

    host.deliver(container=lambda _, session: services({host.session_class: session}))

    assert host.notes() == ["attempt 2"]
    assert closed == ["halfway", None]
    assert [line for line in caplog.messages if "halfway" not in line] == []


def test_commands_get_a_scope_alone_and_in_a_handler(host, caplog):
    services = services_of(host, [])
    command = host.adapted(write_note)
    subscribers = []

    def open_scope(context, session):
        subscribers.append(context and context.subscriber)
        return services({host.session_class: session})

    @host.task
    def write(job: Write, session: host.session_class):
        result = host.app.execute(command, job)
        if host.is_async:
            sa.util.await_only(result)

    host.deliver("joined", container=open_scope, middleware=[SessionScope(host.scoped)])
    result = host.app.execute(command, Write(text="alone"))
    if host.is_async:
        host.run(result)

    assert host.notes() == ["alone", "joined"]
    assert subscribers == ["write", None]
    assert caplog.messages == []


def test_with_one_parameter_the_services_commit_their_own_session(host, caplog):
    services = services_of(host, [], overrides=False)

    @host.task
    def write(job: Write, notebook: Notebook):
        write_note(job, notebook)
        notebook.session.commit()

    host.deliver(container=lambda _: services())

    assert host.notes() == ["note"]
    assert caplog.messages == []


def test_a_container_that_ignores_the_session_fails_the_attempt(host):
    services = services_of(host, [], overrides=False)
    host.task(write_note)

    (error,) = host.deliver(container=lambda _, session: services())

    assert "override=True" in error


def test_a_call_fails_if_the_session_has_another_key(host):
    services = services_of(host, [], key=MainSession, overrides=False)
    host.task(write_note)

    def execute():
        result = host.app.execute(host.adapted(write_note), Write())
        return host.run(result) if host.is_async else result

    (error,) = host.deliver(container=lambda _, session: services())

    assert "subscriber 'write_note' left uncommitted writes" in error
    with pytest.raises(UnitOfWorkError, match=r"command .* left uncommitted .* override=True"):
        execute()


def test_a_container_may_commit_its_own_session_as_it_closes(host):
    @contextlib.contextmanager
    def open_scope(_context):
        with orm.Session(host.observer) as session, session.begin():
            yield {Notebook: Notebook(session)}

    @host.task
    def write(job: Write, session: host.session_class, notebook: Notebook):
        write_note(job, notebook)

    assert host.deliver(container=open_scope) == []
    assert host.notes() == ["note"]


@sync_only
def test_misuse_of_a_container_is_rejected(host):
    services = services_of(host, [])

    @host.router.subscriber("write")
    async def write(job: Write, notebook: Notebook): ...

    with pytest.raises(TypeError, match=r"or a function that .* lambda context: services\(\)"):
        host.create(container=services)
    app = host.create(container=lambda _, session: services({orm.Session: session}))
    with pytest.raises(SubscriptionError, match="the container takes a session"):
        app.start()
    with OutboxTester(app) as tester, pytest.raises(TypeError, match="another container"):
        tester.override(Notebook, None)


def test_a_punq_factorys_coroutine_is_awaited_unless_the_handler_asks_for_it(host):
    container = punq.Container()
    container.register(str, factory=lambda: asyncio.sleep(0, "awaited"))
    container.register(Awaitable[str], factory=lambda: asyncio.sleep(0, "passed"))
    received = []

    @host.router.subscriber("write")
    async def write(job: Write, text: str, pending: Awaitable[str]):
        received.extend([text, await pending])

    host.deliver(container=container)

    assert received == ["awaited", "passed"]
