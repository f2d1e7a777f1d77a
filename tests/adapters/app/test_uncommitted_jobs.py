"""Closing a session that has only a job raises an error, and still releases the session."""

import asyncio
import datetime as dt
from typing import Annotated

import fastapi
import flask
import flask_sqlalchemy
import httpx
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import async_scoped_session, async_sessionmaker, create_async_engine

from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, Application, Job, Router, Versioned, enqueue
from tests.support.warning_codes import warning_codes

DISCARDED = r"job uncommitted\.send-mail was discarded.*call commit\(\).*rollback\(\)"


class Base(orm.DeclarativeBase):
    pass


class Member(Base, Versioned, AggregateRoot, name="uncommitted.member"):
    __tablename__ = "members"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str] = orm.mapped_column(default="")
    tags: orm.Mapped[list[str]] = orm.mapped_column(sa.JSON, default=list)


class SendMail(Job, name="uncommitted.send-mail"):
    pass


def service_on(engine, handler=lambda job: None, roles=()):
    router = Router()
    router.subscriber("mail", event_type=SendMail)(handler)
    return Application.service(
        "club", engine, metadata=Base.metadata, routers=[router], roles=roles
    )


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/club.db")
    yield engine
    engine.dispose()


@pytest.fixture
def app(engine):
    app = service_on(engine)
    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Member(id=1))
    return app


def request_mail(session):
    member = session.get_one(Member, 1)
    enqueue(session, SendMail())
    return member


def test_the_session_is_closed_and_usable_after_the_error(app):
    with pytest.raises(UnitOfWorkError, match=DISCARDED), app.session() as session:
        member = request_mail(session)

    assert (sa.inspect(member).detached, app.engine.pool.checkedout()) == (True, 0)
    with session, session.begin():
        enqueue(session, SendMail())
    assert app.store.backlog().pending == 1


_RENAME = sa.update(Member).values(name="Ann")
_CHANGES = {
    "column": lambda session, member: setattr(member, "name", "Ann"),
    "in place": lambda session, member: member.tags.append("new"),
    "new": lambda session, member: session.add(Member(id=2)),
    "deleted": lambda session, member: session.delete(member),
    "flushed": lambda session, member: (session.add(Member(id=2)), session.flush()),
    "statement": lambda session, member: session.execute(_RENAME),
    "text": lambda session, member: session.execute(sa.text("UPDATE members SET name = 'Ann'")),
}


@pytest.mark.parametrize("change", _CHANGES.values(), ids=_CHANGES)
def test_a_preview_that_also_changes_a_row_gets_only_a_warning(app, caplog, change):
    with app.session() as session:
        change(session, request_mail(session))

    assert warning_codes(caplog) == ["events-discarded"]


def test_a_change_that_is_already_committed_does_not_count(app):
    with app.session() as session:
        session.execute(_RENAME)
        session.commit()
        request_mail(session)
        with pytest.raises(UnitOfWorkError, match=r"discarded.*earlier commit has succeeded"):
            session.close()


def test_a_job_after_the_commit_of_a_command_is_rejected(app, caplog):
    def rename(_command: SendMail, session: orm.Session):
        session.get_one(Member, 1).name += "Ann"
        sa.event.listen(session, "after_commit", lambda _: enqueue(session, SendMail()))

    with pytest.raises(UnitOfWorkError, match="its session never commits again"):
        app.execute(rename, SendMail())

    with app.session() as session:
        assert session.get_one(Member, 1).name == "Ann"
    assert (warning_codes(caplog), app.engine.pool.checkedout()) == ([], 0)


def test_an_aggregates_job_after_the_commit_can_be_saved_by_another_session(app):
    def rename(_command: SendMail, session: orm.Session):
        member = session.get_one(Member, 1)
        member.name += "Ann"

        def save_job(_session):
            member.collect_event(SendMail(aggregate_id=1))
            with app.session() as other, other.begin():
                other.merge(member)

        sa.event.listen(session, "after_commit", save_job)

    app.execute(rename, SendMail())

    assert app.store.backlog().pending == 1


def test_a_job_after_the_savepoint_of_a_nested_command_is_stored(app):
    def request(_command: SendMail, session: orm.Session):
        sa.event.listen(session, "after_commit", lambda _: enqueue(session, SendMail()), once=True)

    def outer(command: SendMail, _session: orm.Session):
        app.execute(request, command)

    app.execute(outer, SendMail())

    assert app.store.backlog().pending == 1


@pytest.mark.usefixtures("app")
def test_a_handler_does_not_fail_after_its_commit(engine, caplog):
    attempts = []

    def send(job: SendMail, session: orm.Session):
        attempts.append(job)
        sa.event.listen(session, "after_commit", lambda _: enqueue(session, SendMail()))

    with service_on(engine, send, roles=["relay", "consume"]) as worker:
        with worker.session() as session, session.begin():
            enqueue(session, SendMail())
        assert worker.wait_until_idle(dt.timedelta(seconds=50))

    assert len(attempts) == 1
    assert warning_codes(caplog) == ["events-discarded"]


def test_a_test_with_a_tester_gets_the_error_too(app, outbox_tester):
    outbox_tester(app)

    with pytest.raises(UnitOfWorkError, match=DISCARDED), app.session() as session:
        request_mail(session)
    with app.session() as session:
        request_mail(session)
        session.rollback()


@pytest.mark.usefixtures("app")
def test_flask_sqlalchemy_fails_only_a_successful_request(engine, caplog):
    web = flask.Flask(__name__)
    web.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    db = flask_sqlalchemy.SQLAlchemy(web)
    with web.app_context():
        web_engine = db.engine
    service = service_on(web_engine)

    @web.get("/<ending>")
    def respond(ending):
        request_mail(db.session)
        if ending == "abort":
            flask.abort(404)
        if ending == "crash":
            raise KeyError
        if ending == "commit":
            db.session.commit()
        return "", 422 if ending == "reject" else 200

    client = web.test_client()
    for ending, status in [("abort", 404), ("crash", 500), ("reject", 422), ("commit", 200)]:
        assert client.get(f"/{ending}").status_code == status
    with pytest.raises(UnitOfWorkError, match=DISCARDED):
        client.get("/forget")

    assert not db.session.registry.registry
    assert (web_engine.pool.checkedout(), service.store.backlog().pending) == (0, 1)
    assert "events-discarded" not in caplog.text
    web_engine.dispose()


def _respond(ending):
    if ending == "abort":
        raise fastapi.HTTPException(404)
    return fastapi.Response(status_code=200 if ending == "forget" else 422)


@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_fastapi_dependency_raises_unless_the_route_raises_or_rolls_back(app, caplog, kind):
    async_url = app.engine.url.set(drivername="sqlite+aiosqlite")
    async_service = service_on(create_async_engine(async_url, poolclass=sa.NullPool))
    web = fastapi.FastAPI()
    sessions = []

    def open_session():
        session = app.session()
        sessions.append(session)
        try:
            yield session
        finally:
            session.close()

    async def open_async_session():
        async with async_service.session() as session:
            sessions.append(session)
            yield session

    @web.get("/sync/{ending}")
    def respond(ending: str, session: Annotated[object, fastapi.Depends(open_session)]):
        request_mail(session)
        if ending == "rollback":
            session.rollback()
        return _respond(ending)

    @web.get("/async/{ending}")
    async def respond_async(
        ending: str, session: Annotated[object, fastapi.Depends(open_async_session)]
    ):
        await session.run_sync(request_mail)
        if ending == "rollback":
            await session.rollback()
        return _respond(ending)

    async def status_of(ending):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(web)) as client:
            return (await client.get(f"http://test/{kind}/{ending}")).status_code

    assert asyncio.run(status_of("abort")) == 404
    assert asyncio.run(status_of("rollback")) == 422
    for ending in ("forget", "reject"):
        with pytest.raises(UnitOfWorkError, match=DISCARDED):
            asyncio.run(status_of(ending))

    assert [session.in_transaction() for session in sessions] == [False] * 4
    assert app.engine.pool.checkedout() == 0
    assert warning_codes(caplog) == []


def test_an_async_scoped_session_is_removed_despite_the_error(app):
    async def forget_to_commit():
        engine = create_async_engine(app.engine.url.set(drivername="sqlite+aiosqlite"))
        service = service_on(engine)
        scoped = async_scoped_session(async_sessionmaker(service.engine), asyncio.current_task)
        await scoped().run_sync(request_mail)
        with pytest.raises(UnitOfWorkError, match=DISCARDED):
            await scoped.remove()
        outcome = scoped.registry.has(), engine.pool.checkedout()
        await engine.dispose()
        return outcome

    assert asyncio.run(forget_to_commit()) == (False, 0)
