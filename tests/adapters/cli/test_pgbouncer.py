"""``--database`` and the documented engine settings, through PgBouncer in transaction mode."""

import asyncio
import datetime as dt

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.targets import _NO_PREPARED_STATEMENTS
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    SqlAlchemyTransactionOperations,
    outbox_table,
)
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, DatabaseChecks
from tests.adapters.app.shop import Order, Paid, an_app, column, database
from tests.services.disposable import disposable

pytestmark = [
    pytest.mark.service("postgresql"),
    pytest.mark.service("pgbouncer"),
    pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning"),
]

# Without a pool, each transaction connects again, which is slow on a busy machine.
_IDLE_TIMEOUT = dt.timedelta(seconds=60)
_OLD_SENT_ROWS = sa.text("""
INSERT INTO outbox_message (message_id, aggregate_type, aggregate_id, event_index, event_type,
    event_version, payload, headers, status, attempts, failures, due_at, created_at, sent_at)
SELECT n, 'order', n, 0, 'paid', 1, '{}', '{}', 'SENT', 0, 0, old, old, old
FROM generate_series(1, 7000) AS n, (SELECT now() - interval '1 day' AS old) AS clock
""")


@pytest.fixture
def direct(tmp_path):
    with database("postgresql+psycopg", tmp_path) as engine:
        yield engine


@pytest.fixture
def pooled_url(direct, tmp_path):
    url = direct.url
    login = {"user": url.username, "password": url.password or ""}
    with disposable("pgbouncer", tmp_path / "pool", server=(url.host, url.port), **login) as pool:
        yield sa.make_url(pool.url).set(database=url.database)


def pooled_app(engine, direct):
    metadata = sa.MetaData()
    app = an_app(engine, metadata=metadata)
    metadata.create_all(direct)
    return app


@pytest.mark.parametrize("driver", ["", "+psycopg_async", "+asyncpg", "+psycopg2", "+pg8000"])
def test_commands_can_be_repeated_through_pgbouncer(direct, pooled_url, driver, capsys):
    url = pooled_url.set(drivername=f"postgresql{driver}")

    for _ in range(2):
        # psycopg prepares a statement on its sixth execution, so purge needs that many batches.
        with direct.begin() as connection:
            connection.execute(_OLD_SENT_ROWS)
        for command in ("status", "doctor", "purge --older-than 1h --yes"):
            code = main([*command.split(), "--database", str(url)])
            assert code == 0, capsys.readouterr()

        assert column(direct, "SELECT count(*) FROM outbox_message") == [0]
    pooled = sa.create_engine(url.set(drivername="postgresql+psycopg"), poolclass=sa.NullPool)
    assert column(pooled, "SELECT name FROM pg_prepared_statements") == []


def test_an_asyncpg_application_delivers_with_the_documented_settings(direct, pooled_url):
    engine = create_async_engine(
        pooled_url.set(drivername="postgresql+asyncpg"),
        connect_args={
            "statement_cache_size": 0,
            "prepared_statement_cache_size": 0,
            "prepared_statement_name_func": lambda: "",
        },
    )
    app = pooled_app(engine, direct)
    handled = []
    app.subscriber("record", event_type=Paid)(lambda event: handled.append(event.cents))

    async def pay():
        async with app.lifespan():
            for number in range(10):
                async with app.session() as session, session.begin():
                    session.add(Order(id=number).pay(number))
            assert await asyncio.to_thread(app.wait_until_idle, _IDLE_TIMEOUT)

    asyncio.run(pay())

    assert sorted(handled) == list(range(10))


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2", "pg8000"])
def test_durable_subscribers_leave_no_state_in_the_pooled_sessions(direct, pooled_url, driver):
    engine = sa.create_engine(
        pooled_url.set(drivername=f"postgresql+{driver}"),
        connect_args={"prepare_threshold": None} if driver == "psycopg" else {},
        poolclass=sa.NullPool,
    )
    app = pooled_app(engine, direct)
    handled = []
    app.subscriber("record", event_type=Paid)(lambda event: handled.append(event.cents))

    with app:
        for number in range(10):
            with app.session() as session, session.begin():
                session.add(Order(id=number).pay(number))
        assert app.wait_until_idle(_IDLE_TIMEOUT)

    assert sorted(handled) == list(range(10))
    assert column(engine, "SHOW enable_seqscan") == ["on"]


@pytest.mark.parametrize("driver", ["psycopg", pytest.param("asyncpg", marks=pytest.mark.slow)])
def test_doctor_names_the_remedy_for_prepared_statements(direct, pooled_url, driver):
    def notes(url, **connect_args):
        create = create_async_engine if driver == "asyncpg" else sa.create_engine
        engine = create(url.set(drivername=f"postgresql+{driver}"), connect_args=connect_args)
        store = SqlAlchemyOutboxStore(engine, outbox_table(sa.MetaData()))
        [result] = [
            result
            for result in DatabaseChecks(store).run(skip=set(CHECKS) - {"isolation"})
            if result.check == "isolation"
        ]
        assert result.status == "ok"
        return [note.fix for note in result.notes]

    assert notes(direct.url) == []
    assert notes(pooled_url, **_NO_PREPARED_STATEMENTS[driver]) == []
    [fix] = notes(pooled_url)
    assert "prepare_threshold" in fix


def test_the_error_of_a_clashing_prepared_statement_names_the_remedy(pooled_url):
    engine = sa.create_engine(
        pooled_url.set(drivername="postgresql+psycopg"), poolclass=sa.NullPool
    )
    operations = SqlAlchemyTransactionOperations(engine)

    def repeat_a_statement():
        with translated():
            for _ in range(7):  # psycopg prepares the sixth
                operations.connection.execute(sa.select(1))

    operations.execute(repeat_a_statement)
    with pytest.raises(OutboxStoreError, match=r"already exists.*prepare_threshold"):
        operations.execute(repeat_a_statement)
