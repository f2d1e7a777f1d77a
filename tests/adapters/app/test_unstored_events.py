"""An event or job that is never stored is reported, unless it was discarded on purpose."""

import asyncio
import contextlib
import copy
import gc
import pickle
import weakref

import flask
import pytest
import sqlalchemy as sa
import transaction
import zope.sqlalchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import MessageCode
from pragmatic_ddd.errors import DomainError, UnitOfWorkError
from pragmatic_ddd_app import Router, cancel_job, enqueue, record_event
from tests.adapters.app.test_jobs import Write, writing_router
from tests.adapters.app.test_record_event import Base, Person, Ticket, step
from tests.support.durable.service import HOUR, an_app, rows
from tests.support.script import run_program

_PROGRAMS = "tests.adapters.app.programs.unstored_events"

JOB = "job durable.write"
EVENT = "event durable.step of cinema.ticket"
EVERYTHING = {
    JOB,
    EVENT,
    f"scheduled {JOB}",
    f"scheduled {EVENT}",
    "a deferred event of cinema.ticket",
    "event durable.step of people",
}
# Another session can still save an aggregate that this one has only loaded.
OF_A_LOADED_TICKET = {EVENT, f"scheduled {EVENT}", "a deferred event of cinema.ticket"}
SOLD_OUT = MessageCode("cinema.sold-out", "sold out")


@pytest.fixture
def app(new_engine, database):
    Base.metadata.create_all(database)
    app = an_app(new_engine(), routers=[writing_router()], roles=[])
    with app.session() as session, session.begin():
        session.add(Ticket(id=1))
    yield app
    Base.metadata.drop_all(database)


@pytest.fixture(scope="module", autouse=True)
def _fast_collections():
    """These tests collect garbage often, and need not scan what earlier files have left."""
    gc.collect()
    gc.freeze()


def names_in(message):
    return message.split(" discarded")[0].rsplit(" ", 1)[0].split(", ")


@contextlib.contextmanager
def rejected(names):
    with pytest.raises(UnitOfWorkError) as raised:
        yield
    assert set(names_in(str(raised.value))) == names


@pytest.fixture
def reported(caplog):
    """Return a function that takes the names out of the warnings so far."""

    def take():
        gc.collect()
        warnings = [message for message in caplog.messages if " discarded, because" in message]
        caplog.clear()
        names = [name for warning in warnings for name in names_in(warning)]
        assert len(names) == len(set(names))
        return set(names)

    return take


def raise_everything(session):
    ticket = session.get_one(Ticket, 1)
    ticket.collect_event(step(1))
    ticket.collect_event_later(lambda: step(ticket.id))
    ticket.schedule_event(step(1), name="expiry", after=HOUR)
    record_event(session, Person(id=1), step(1))
    enqueue(session, Write(label=""))
    enqueue(session, Write(label=""), after=HOUR)
    return ticket


def stored(app):
    return [name for (name,) in rows(app.engine, "SELECT event_type FROM outbox_message")]


@pytest.mark.parametrize("ending", ["close", "reset"])
def test_what_follows_the_last_commit_is_reported_at_once(app, reported, ending):
    session = app.session()
    session.commit()
    ticket = raise_everything(session)
    with rejected(EVERYTHING):
        getattr(session, ending)()

    del session, ticket
    assert not reported()


def test_a_forgotten_commit_is_an_error_if_nothing_else_would_reveal_it(app, reported):
    with rejected(EVERYTHING - OF_A_LOADED_TICKET), app.session() as session:
        raise_everything(session)
    assert reported() == OF_A_LOADED_TICKET

    with rejected(EVERYTHING), app.unit_of_work() as work:
        raise_everything(work.session)
    assert not reported()
    assert app.engine.pool.checkedout() == 0


def test_a_forgotten_commit_of_a_change_is_a_warning(app, reported):
    with app.session() as session:
        raise_everything(session)
        session.add(Person(id=1))
    assert reported() == EVERYTHING

    with app.unit_of_work() as work:
        raise_everything(work.session)
        work.session.add(Person(id=1))
    assert reported() == EVERYTHING

    with app.unit_of_work() as work:
        ticket = Ticket(id=2)
        ticket.collect_event(step(2))
        work.register(ticket)
    assert reported() == {EVENT}


def test_an_after_commit_listener_is_reported_unless_another_commit_follows(app, reported):
    for commits, outcome in [(1, rejected({JOB, EVENT})), (2, contextlib.nullcontext())]:
        with outcome, orm.Session(app.engine) as session:
            ticket = session.get_one(Ticket, 1)

            @sa.event.listens_for(session, "after_commit", once=True)
            def raise_late(session, ticket=ticket):
                enqueue(session, Write(label=""))
                ticket.collect_event(step(1))

            for _ in range(commits):
                session.commit()
        assert not reported()
    assert len(stored(app)) == 2


@pytest.mark.parametrize("has_next_transaction", [True, False])
@pytest.mark.parametrize("ending", ["close", "rollback", "exception"])
def test_a_later_failure_does_not_hide_the_job_of_an_after_commit_listener(
    app, reported, ending, has_next_transaction
):
    is_open_at_close = ending == "close" or (ending == "rollback" and not has_next_transaction)
    outcome = rejected({JOB}) if is_open_at_close else contextlib.suppress(KeyError)
    with outcome, app.session() as session:
        sa.event.listen(session, "after_commit", lambda _: enqueue(session, Write(label="")))
        session.commit()
        if has_next_transaction:
            session.get_one(Ticket, 1)
        if ending == "rollback":
            session.rollback()
        elif ending == "exception":
            raise KeyError

    assert reported() == (set() if is_open_at_close else {JOB})


def test_an_error_after_a_units_commit_does_not_hide_the_job_of_a_listener(app, reported):
    with contextlib.suppress(KeyError), app.unit_of_work() as work:
        session = work.session
        sa.event.listen(session, "after_commit", lambda _: enqueue(session, Write(label="")))
        work.commit()
        raise KeyError

    assert reported() == {JOB}


def test_an_abandoned_session_is_freed_and_reported_without_sql(app, reported):
    session = orm.Session(app.engine)
    session.expire(raise_everything(session))
    statements = []
    sa.event.listen(app.engine, "do_execute", lambda *call: statements.append(call))
    reference = weakref.ref(session)
    del session

    assert reported() == EVERYTHING
    assert reference() is None
    assert not statements


@pytest.mark.parametrize("is_reusable", [True, False])
def test_what_follows_close_is_reported(app, reported, is_reusable):
    with orm.Session(app.engine, close_resets_only=is_reusable) as session:
        ticket = session.get_one(Ticket, 1)
    enqueue(session, Write(label=""))
    ticket.collect_event(step(1))
    del session, ticket

    assert reported() == {JOB, EVENT}


def test_an_event_that_is_expunged_before_the_commit_is_reported(app, reported):
    with app.session() as session, session.begin():
        session.get_one(Ticket, 1).collect_event(step(1))
        session.flush()
        session.expunge_all()

    assert reported() == {EVENT}


# The job belongs to the parent, so the child must not report it too.


@pytest.mark.parametrize(
    ("program", "count"),
    [
        pytest.param(f"{_PROGRAMS}:fork", 1, id="fork"),
        pytest.param(f"{_PROGRAMS}:crash", 0, marks=pytest.mark.slow, id="crash"),
        pytest.param(f"{_PROGRAMS}:fail_a_request", 0, marks=pytest.mark.slow, id="failed request"),
    ],
)
@pytest.mark.extended
def test_a_process_reports_only_the_job_that_it_forgets(tmp_path, program, count):
    result = run_program(program, cwd=tmp_path)

    assert result.stderr.count("job shop.mail was discarded") == count, result.stderr
    assert bool(result.returncode) == program.endswith(":crash"), result.stderr
    assert "Exception ignored" not in result.stderr


def test_commits_rollbacks_and_cancellations_are_quiet(app, reported):
    for ending in ("commit", "rollback"):
        with app.session() as session:
            raise_everything(session)
            getattr(session, ending)()
        with app.unit_of_work() as work:
            raise_everything(work.session)
            getattr(work, ending)()
    with app.session() as session:
        savepoint = session.begin_nested()
        raise_everything(session)
        savepoint.rollback()
        cancel_job(session, Write, 1)

    assert not reported()


def test_exceptions_are_quiet(app, reported):
    with contextlib.suppress(KeyError), app.session() as session:
        raise_everything(session)
        raise KeyError
    with contextlib.suppress(KeyError), app.unit_of_work() as work:
        raise_everything(work.session)
        raise KeyError
    for failing_call in ("flush", "commit"):
        with app.session() as session:
            enqueue(session, Write(label=""))
            session.add(Ticket(id=1))
            with pytest.raises(sa.exc.IntegrityError):
                getattr(session, failing_call)()

    assert not reported()


def test_refusals_are_quiet(app, reported):
    def refuse(ticket):
        ticket.collect_event(step(ticket.id))
        ticket.add_broken_rule(SOLD_OUT)

    with app.session() as session:
        refuse(raise_everything(session))
        with pytest.raises(DomainError):
            session.commit()
    with app.unit_of_work() as work:
        refuse(raise_everything(work.session))
    with app.session() as session:
        detached = session.get_one(Ticket, 1)
    for target in (detached, Ticket(id=2), lambda work: work.get(Ticket, 1)):
        with pytest.raises(DomainError):
            CommandExecutor(app.unit_of_work).execute(target, refuse)
    del detached

    assert not reported()


def test_dry_runs_are_quiet(app, reported):
    def refuse(work):
        raise_everything(work.session)
        raise DomainError("sold out")

    executor = CommandExecutor(app.unit_of_work)
    executor.try_execute(lambda work: raise_everything(work.session))
    executor.try_execute(refuse)

    assert not reported()


def test_a_session_that_handles_its_events_is_quiet(app, reported):
    sessions = orm.sessionmaker(app.engine, info={"pragmatic_ddd.handles_events": True})
    for is_attached in (False, True):
        if is_attached:
            app.outbox.attach(sessions)
        with sessions() as session:
            session.get_one(Ticket, 1).collect_event(step(1))

    assert not reported()


@pytest.mark.usefixtures("app")
def test_an_aggregate_that_never_had_a_session_is_quiet(reported):
    Ticket(id=2).collect_event(step(2))

    assert not reported()


def test_an_aggregate_that_another_session_saves_is_quiet(app, reported):
    for save in (
        lambda session, ticket: session.add(ticket),
        lambda session, ticket: session.merge(ticket),
        lambda session, ticket: session.merge(copy.deepcopy(ticket)),
        lambda session, ticket: session.add(pickle.loads(pickle.dumps(ticket))),
    ):
        with app.session() as session:
            ticket = session.get_one(Ticket, 1)
            ticket.collect_event(step(1))
        with app.session() as session, session.begin():
            save(session, ticket)
        del ticket

    assert not reported()
    assert len(stored(app)) == 4


def test_flask_is_quiet_only_about_failed_requests(app, reported):
    sessions = orm.scoped_session(orm.sessionmaker(app.engine))
    web = flask.Flask(__name__)
    web.teardown_appcontext(lambda _: sessions.remove())

    @web.get("/<int:status>")
    def respond(status):
        enqueue(sessions, Write(label=""))
        if status == 500:
            raise KeyError
        return "" if status == 200 else flask.abort(status)

    for status in (409, 500):
        assert web.test_client().get(f"/{status}").status_code == status
    with rejected({JOB}):
        web.test_client().get("/200")
    assert not reported()


@pytest.mark.parametrize("kind", ["session", "aclosing", "unit of work"])
def test_async_code_is_reported_only_if_it_forgets_to_commit(app, reported, kind):
    async def main():
        engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
        router = Router()
        router.subscriber("writer", event_type=Write)(lambda job: None)
        async_app = an_app(engine, routers=[router], roles=[])
        begin = {
            "session": lambda: AsyncSession(engine),
            "aclosing": lambda: contextlib.aclosing(AsyncSession(engine)),
            "unit of work": async_app.unit_of_work,
        }[kind]
        found = {}
        for ending in ("commit", "rollback", KeyError, asyncio.CancelledError, None):
            names = set()
            try:
                async with begin() as work:
                    await getattr(work, "session", work).run_sync(raise_everything)
                    if isinstance(ending, str):
                        await getattr(work, ending)()
                    elif ending:
                        raise ending
            except UnitOfWorkError as error:
                names.update(names_in(str(error)))
                assert names >= {JOB}
            except KeyError, asyncio.CancelledError:
                assert ending is not None
            await asyncio.sleep(0)  # the loop holds the error and its frames until its next step
            if names := names | reported():
                found[ending] = names
        enqueue(AsyncSession(engine), Write(label=""))
        found["abandoned"] = reported()
        await engine.dispose()
        return found

    assert asyncio.run(main()) == {None: EVERYTHING, "abandoned": {JOB}}


@pytest.mark.parametrize("scope", ["factory", "request"])
def test_zope_commits_a_request_that_changes_no_row(app, reported, scope):
    sessions = orm.sessionmaker(app.engine)
    if scope == "factory":
        manager = transaction.manager
        zope.sqlalchemy.register(sessions)
        session = sessions()
    else:  # as in Pyramid
        manager = transaction.TransactionManager(explicit=True)
        session = sessions()
        zope.sqlalchemy.register(session, transaction_manager=manager)

    with manager:
        enqueue(session, Write(label=""))
    with manager:
        session.get_one(Ticket, 1).collect_event(step(1))
    with manager as request:
        request.addBeforeCommitHook(enqueue, (session, Write(label="")))
    manager.begin()
    raise_everything(session)
    manager.abort()
    assert sorted(stored(app)) == ["durable.step", "durable.write", "durable.write"]
    assert not reported()

    with manager as request:
        request.addAfterCommitHook(lambda _: enqueue(session, Write(label="")))
    with rejected({JOB}):
        session.close()
