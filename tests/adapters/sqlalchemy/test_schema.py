"""Schema validation rejects an unsuitable table and lists all its problems."""

import datetime as dt
import re
import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError, OutboxStoreError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_sqlalchemy.backends.interfaces.catalog import same_expression
from pragmatic_ddd_sqlalchemy.connections.engine import create_sqlite_engine
from pragmatic_ddd_sqlalchemy.schema import validate_schema
from pragmatic_ddd_sqlalchemy.tables import (
    BLOCKING,
    DUE,
    event_places_table,
    id_segment_table,
    inbox_table,
    watermark_table,
)
from tests.support import servers
from tests.support.databases import (
    EVERY_DATABASE,
    OutboxDatabase,
    mariadb_engine,
    outbox_database,
    postgresql_engine,
    sqlite_engine,
)
from tests.support.sqlalchemy.outboxes import engine_of

_BY_AGGREGATE = "aggregate_type, aggregate_id, id"


@pytest.fixture
def postgresql() -> Iterator[OutboxDatabase]:
    with outbox_database(postgresql_engine()) as database:
        yield database


@pytest.fixture
def mariadb() -> Iterator[OutboxDatabase]:
    with outbox_database(mariadb_engine()) as database:
        yield database


def _problems(database: OutboxDatabase, *changes: str) -> list[str]:
    table = database.table.name
    with database.engine.begin() as connection:
        for change in changes:
            connection.exec_driver_sql(change.replace("{t}", table))
    with pytest.raises(OutboxSchemaError) as refused:
        validate_schema(database.engine, database.table)
    return [problem.replace(table, "t") for problem in refused.value.problems]


@pytest.mark.service("postgresql")
def test_all_schema_problems_are_reported_together(postgresql: OutboxDatabase) -> None:
    problems = _problems(
        postgresql,
        "ALTER TABLE {t} ALTER COLUMN id SET CACHE 20",
        "ALTER TABLE {t} ALTER COLUMN aggregate_id TYPE varchar(36)",
        "ALTER TABLE {t} ALTER COLUMN due_at TYPE timestamp",
        "ALTER TABLE {t} ALTER COLUMN aggregate_version TYPE integer",
        "ALTER TABLE {t} ALTER COLUMN payload TYPE jsonb USING payload::jsonb",
        "ALTER TABLE {t} ALTER COLUMN receipt SET NOT NULL",
        "ALTER TABLE {t} DROP COLUMN failures",
        "ALTER TABLE {t} ADD COLUMN tenant text NOT NULL",
        "ALTER TABLE {t} DROP CONSTRAINT {t}_message_id",
        "DROP INDEX {t}_due",
        "CREATE INDEX {t}_due ON {t} (due_at, id) WHERE status = 'PENDING'",
        "ALTER TABLE {t} SET UNLOGGED",
    )

    assert problems == [
        "column aggregate_id is VARCHAR(length=36), but must be TEXT",
        "column aggregate_version is INTEGER(), but must be BIGINT",
        "column payload is JSONB(astext_type=Text()), but must be TEXT",
        "column failures is missing",
        "column due_at is TIMESTAMP(), but must be TIMESTAMP WITH TIME ZONE",
        "column receipt must be nullable",
        "column tenant is not an outbox column, so it must be nullable or have a default",
        "message_id must be unique, so that a message is stored only once",
        f"missing index t_due on (due_at, id) WHERE {DUE}",
        f"missing index t_hindered on ({_BY_AGGREGATE}) WHERE {BLOCKING}",
        "the sequence of id must have CACHE 1, not 20: ids determine the event order",
        "the table must be logged and permanent, or a crash would lose its rows",
    ]


@pytest.mark.service("postgresql")
def test_wider_columns_are_accepted(postgresql: OutboxDatabase) -> None:
    with postgresql.engine.begin() as connection:
        for change in (
            "ALTER COLUMN attempts TYPE bigint",
            "ALTER COLUMN status TYPE varchar(20)",
            "ALTER COLUMN aggregate_id TYPE varchar",
            "ADD COLUMN note text",
            "ADD COLUMN region text NOT NULL DEFAULT 'eu'",
        ):
            connection.exec_driver_sql(f"ALTER TABLE {postgresql.table.name} {change}")

    validate_schema(postgresql.engine, postgresql.table)

    store = postgresql.store()
    store.store([a_message("m1")])
    assert store.mark_sent(delivered(*store.claim_pending(batch_size=9, lease=A_MINUTE))) == 1


@pytest.mark.service("postgresql")
def test_a_missing_table_is_named() -> None:
    with outbox_database(postgresql_engine()) as database:
        pass

    with pytest.raises(OutboxSchemaError, match=r"table outbox_\w+ does not exist.*ddl\(\)"):
        validate_schema(database.engine, database.table)
    with pytest.raises(OutboxStoreError, match="does not exist"):
        database.store().claim_pending(batch_size=1, lease=A_MINUTE)
    database.engine.dispose()


@pytest.mark.service("mariadb")
def test_mariadb_with_the_defaults_of_an_old_server_is_rejected(mariadb: OutboxDatabase) -> None:
    problems = _problems(
        mariadb,
        "ALTER TABLE {t} MODIFY payload TEXT CHARACTER SET utf8mb4 COLLATE utf8mb4_bin NOT NULL",
        "ALTER TABLE {t} MODIFY created_at DATETIME NOT NULL",
        "ALTER TABLE {t} MODIFY aggregate_id VARCHAR(200) CHARACTER SET utf8mb4 "
        "COLLATE utf8mb4_general_ci NOT NULL",
        "ALTER TABLE {t} MODIFY last_error VARCHAR(4000) CHARACTER SET utf8mb3",
        "ALTER TABLE {t} MODIFY event_type VARCHAR(100) CHARACTER SET utf8mb4 "
        "COLLATE utf8mb4_bin NOT NULL",
        "ALTER TABLE {t} DROP KEY {t}_due",
        "ALTER TABLE {t} DROP COLUMN unsent",
    )

    assert re.match(r"column payload is TEXT\(.*\), but must be LONGTEXT", problems[1])
    assert re.match(r"column event_type is VARCHAR\(.*length=100\), but must be VAR", problems[0])
    assert "column created_at is DATETIME(), but must be DATETIME(6)" in problems
    assert "missing index t_due on (due_sort, id)" in problems
    assert any(problem.startswith("missing index t_unsent") for problem in problems)
    for column in ("aggregate_id", "last_error"):
        start = f"column {column} must use utf8mb4 with a binary collation"
        assert any(problem.startswith(start) for problem in problems)
    assert any(
        problem.startswith("column unsent must be TINYINT GENERATED") for problem in problems
    )


@pytest.mark.service("mariadb")
def test_a_table_without_transactions_is_rejected(mariadb: OutboxDatabase) -> None:
    too_long = "DROP KEY {t}_unsent, DROP KEY {t}_hindered"
    problems = _problems(mariadb, f"ALTER TABLE {{t}} {too_long}, ENGINE = MyISAM")

    assert "the table must use InnoDB, not MyISAM: the outbox requires transactions" in problems


@pytest.mark.service("mariadb")
def test_a_latin1_connection_is_rejected(mariadb: OutboxDatabase) -> None:
    url = sa.make_url(servers.mariadb_url()).update_query_dict({"charset": "latin1"})
    engine = sa.create_engine(url)

    with pytest.raises(OutboxSchemaError, match="add charset=utf8mb4 to the URL"):
        validate_schema(engine, mariadb.table)
    engine.dispose()


def test_on_sqlite_validation_does_not_wait_for_a_writer(tmp_path: Path) -> None:
    engine = create_sqlite_engine(tmp_path / "outbox.db", busy_timeout=dt.timedelta())
    with outbox_database(engine) as database:
        with engine.begin():
            with pytest.raises(OutboxStoreError, match="locked"):
                database.store().store([a_message("m1")])
            validate_schema(engine, database.table)

        assert database.store().find("m1") is None


def test_sqlite_without_autoincrement_is_rejected(tmp_path: Path) -> None:
    with outbox_database(sqlite_engine(tmp_path)) as database:
        name = database.table.name
        with database.engine.begin() as connection:
            sql = connection.exec_driver_sql(
                f"SELECT sql FROM sqlite_master WHERE name = '{name}'"
            ).scalar_one()
            connection.exec_driver_sql(f"DROP TABLE {name}")
            connection.exec_driver_sql(sql.replace("AUTOINCREMENT", ""))

        problems = _problems(database)

        assert len(problems) == 6
        assert (
            problems[-1]
            == "id must be INTEGER PRIMARY KEY AUTOINCREMENT, so that ids are never reused"
        )


@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize(
    "define", [inbox_table, watermark_table, event_places_table, id_segment_table]
)
def test_the_other_tables_are_validated(database, define, tmp_path) -> None:
    engine = engine_of(database, tmp_path)
    table = define(sa.MetaData(), f"other_{secrets.token_hex(6)}")
    first, *_, last = table.columns.keys()
    try:
        with pytest.raises(OutboxSchemaError, match=r"does not exist.*create_all.*migration"):
            validate_schema(engine, table)

        table.create(engine)
        validate_schema(engine, table)

        table.drop(engine)
        column = sa.Column(first, sa.String(200))
        sa.Table(table.name, sa.MetaData(), column, mysql_charset="latin1").create(engine)
        with pytest.raises(OutboxSchemaError) as rejected:
            validate_schema(engine, table)
        assert f"table {table.name}: column {last} is missing" in rejected.value.problems
        assert f"the primary key must be ({first}" in str(rejected.value)
        assert ("binary collation" in str(rejected.value)) == (database == "mariadb")
    finally:
        table.drop(engine, checkfirst=True)
        engine.dispose()


_AS_POSTGRESQL_WRITES_IT = """
((status <> ALL (ARRAY['SENT'::text, 'SKIPPED'::text])) AND ((status <> 'PENDING'::text)
OR (failures > 0) OR (claim_token IS NOT NULL)))"""
_AS_POSTGRESQL_WRITES_IT_FOR_VARCHAR = """
(((status)::text <> ALL ((ARRAY['SENT'::character varying, 'SKIPPED'::character varying])::text[]))
AND (((status)::text <> 'PENDING'::text) OR (failures > 0) OR (claim_token IS NOT NULL)))"""
_AS_MYSQL_WRITES_IT = r"""
((`status` not in (_utf8mb4\'SENT\',_utf8mb4\'SKIPPED\')) and ((`status` <> _utf8mb4\'PENDING\')
or (`failures` > 0) or (`claim_token` is not null)))"""


@pytest.mark.parametrize(
    ("written", "same"),
    [
        (_AS_POSTGRESQL_WRITES_IT, True),
        (_AS_POSTGRESQL_WRITES_IT_FOR_VARCHAR, True),
        (_AS_MYSQL_WRITES_IT, True),
        (BLOCKING.replace("failures", "attempts"), False),
        (BLOCKING.replace("'SENT', ", ""), False),
        ("", False),
    ],
)
def test_an_index_condition_is_recognized_in_each_databases_syntax(
    written: str, *, same: bool
) -> None:
    assert same_expression(written, BLOCKING) is same
