"""A failure puts no value of a statement and no password into the log, the tables or a tool."""

import asyncio
import contextlib
import logging
import secrets

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_app import Application, Job, Retry, enqueue
from pragmatic_ddd_cli import main
from tests.adapters.sqlalchemy.durable.test_drivers import DRIVERS, every_driver
from tests.support.console_visitor import visitor_of
from tests.support.databases import own_database
from tests.support.durable.service import rows
from tests.support.waiting import eventually

# Generated, because a traceback shows the source.
SECRET = f"zq{secrets.token_hex(4)}"
# Servers and drivers escape, truncate and split such a value, so no message has it as it was sent.
AWKWARD = f'{SECRET}\'s "{SECRET}"\n{SECRET})] {f"{SECRET} " * 10}'.strip()
DEFAULT_DRIVERS = ("postgresql+psycopg", "mysql+pymysql")

METADATA = sa.MetaData()
TOKENS = sa.Table(
    "tokens",
    METADATA,
    sa.Column("token", sa.String(250)),
    sa.Column("uses", sa.Integer),
    sa.UniqueConstraint("token", name="one_token"),
    sa.CheckConstraint("uses >= 0", name="no_negative_uses"),
)


class Fail(Job, name="secrets.fail"):
    failure: str


def duplicate(session):
    session.execute(sa.insert(TOKENS), [{"token": AWKWARD}, {"token": AWKWARD}])


def failed_check(session):
    session.execute(sa.insert(TOKENS).values(token=AWKWARD, uses=-1))


def invalid_input(session):
    session.execute(sa.text("INSERT INTO tokens (uses) VALUES (:uses)"), {"uses": AWKWARD})
    session.execute(sa.text("SELECT * FROM missing"))  # SQLite accepts any value


def syntax_error(session):
    session.execute(sa.text("SELECT 1 FROM tokens ORDER :token"), {"token": AWKWARD})


def literal(session):
    session.execute(sa.text(f"SELECT 1 FROM tokens ORDER '{SECRET}'"))


def column_type(session):
    kind = sa.Enum("red", validate_strings=True, native_enum=False)
    session.execute(sa.select(sa.literal(SECRET, kind)))


def raw_driver(session):
    cursor = session.connection().connection.cursor()
    cursor.execute(f"INSERT INTO tokens (token) VALUES ('{SECRET}'), ('{SECRET}')")


def wrapped(session):
    try:
        duplicate(session)
    except sa.exc.IntegrityError as error:
        failure = RuntimeError(f"cannot add the token: {error}")
        failure.add_note(repr(error))
        raise ExceptionGroup("two failures", [failure, error]) from None


def password(_):
    raise OSError(f"cannot reach amqp://ann:{SECRET}@host or https://host/?api_key={SECRET}")


FAILURES = {
    failure.__name__: failure
    for failure in (
        *(duplicate, failed_check, invalid_input, syntax_error, literal),
        *(column_type, raw_driver, wrapped, password),
    )
}


def fail(job: Fail, session: orm.Session) -> None:
    FAILURES[job.failure](session)


async def fail_async(job: Fail, session: AsyncSession) -> None:
    await session.run_sync(FAILURES[job.failure])


def enqueue_failures(session: orm.Session, names) -> None:
    for name in names:
        enqueue(session, Fail(event_id=name, failure=name))


def a_service(engine, handler, retry=None, **arguments):
    app = Application.service(
        "shop",
        engine,
        metadata=METADATA,
        events=[Fail],
        headers=lambda: {"token": SECRET},
        **arguments,
    )
    app.subscriber("tokens", retry=retry or Retry(attempts=1))(handler)
    return app


def dead_letters(observer):
    query = "SELECT message_id, last_error, traceback FROM durable_delivery WHERE status = 'FAILED'"
    return {name: f"{error}\n{traceback}" for name, error, traceback in rows(observer, query)}


def run_failures(url, observer, names):
    def wait():
        eventually(lambda: dead_letters(observer).keys() == set(names))

    async def run_async():
        engine = create_async_engine(url)
        app = a_service(engine, fail_async)
        METADATA.create_all(observer)
        async with app:
            async with app.session() as session, session.begin():
                await session.run_sync(enqueue_failures, names)
            await asyncio.to_thread(wait)
        await engine.dispose()

    if url.get_dialect().is_async:
        asyncio.run(run_async())
        return
    app = a_service(sa.create_engine(url), fail)
    METADATA.create_all(observer)
    with app:
        with app.session() as session, session.begin():
            enqueue_failures(session, names)
        wait()
    app.engine.dispose()


def lines_with_secret(*texts):
    return [line for text in texts for line in text.splitlines() if SECRET in line]


def drivers():
    for driver in every_driver():
        marks = [] if driver.id in DEFAULT_DRIVERS else [pytest.mark.extended]
        yield pytest.param(*driver.values, id=driver.id, marks=[*driver.marks, *marks])


@pytest.fixture(autouse=True)
def log_everything(caplog):
    caplog.set_level(logging.DEBUG, "pragmatic_ddd")


@pytest.fixture
def observer(request, tmp_path):
    """An engine with the default driver, for an empty database."""
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = sa.create_engine(url)
        yield engine
        engine.dispose()


@pytest.mark.parametrize(("observer", "scheme"), list(drivers()), indirect=["observer"])
def test_the_log_and_the_tables_show_the_statement_but_no_value(observer, scheme, caplog):
    (module,) = (modules[scheme] for modules in DRIVERS.values() if scheme in modules)
    pytest.importorskip(module)

    run_failures(observer.url.set(drivername=scheme), observer, FAILURES)

    stored = dead_letters(observer)
    assert lines_with_secret(caplog.text, *stored.values()) == []
    for text in (caplog.text, stored["failed_check"]):
        assert "no_negative_uses" in text
        assert "[SQL: INSERT INTO tokens (token, uses) VALUES" in text
        assert "in failed_check" in text
    assert "one_token" in stored["duplicate"] or observer.name == "sqlite"
    assert "sqlalchemy.exc.IntegrityError: " in stored["wrapped"]
    assert "amqp://ann:***@host" in stored["password"]


def test_the_operators_tools_show_no_value(observer, capsys):
    run_failures(observer.url, observer, ["duplicate", "password"])
    app = a_service(observer, fail)
    database = ["--database", str(observer.url)]

    for command in (["status", "--json"], ["doctor"]):
        main([*command, *database])
    page = visitor_of(app).get("/failed")

    printed = capsys.readouterr()
    assert "tokens" in printed.out
    assert "amqp://ann:***@host" in page.text
    assert lines_with_secret(printed.out, printed.err, page.text) == []


def test_middleware_and_give_up_on_get_the_original_error(observer):
    seen = []

    @contextlib.contextmanager
    def remember(_):
        try:
            yield
        except sa.exc.IntegrityError as error:
            seen.append(error)
            raise

    retry = Retry(give_up_on=(sa.exc.IntegrityError,))
    app = a_service(observer, fail, retry, middleware=[remember])
    METADATA.create_all(observer)

    with app:
        with app.session() as session, session.begin():
            enqueue_failures(session, ["failed_check"])
        eventually(lambda: dead_letters(observer))

    (error,) = seen
    assert error.params == (AWKWARD, -1)
    assert error.orig.sqlite_errorname == "SQLITE_CONSTRAINT_CHECK"
    assert SECRET not in str(error)
