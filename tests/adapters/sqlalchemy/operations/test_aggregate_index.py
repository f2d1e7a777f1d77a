"""The optional index on ``aggregate_id``, and what an operator sees without it."""

import json

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    create_memory_engine,
    ddl,
    define_tables,
    outbox_table,
    validate_schema,
)
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations, aggregate_index
from tests.adapters.sqlalchemy.operations.test_outbox_operations import fail, send
from tests.adapters.sqlalchemy.test_autogenerate import Project
from tests.adapters.sqlalchemy.test_autogenerate import database as temporary_database
from tests.support.console_visitor import text_of, visitor_of
from tests.support.databases import EVERY_DATABASE, user_with

INDEX = "outbox_message_aggregate"
REMARK = "lists only nearby sent events"
ALL_OF_A = ["a-1", "a-2", "a-3", "a-4", "a-5", "a-6"]

only_on_postgresql = pytest.mark.parametrize("engine", EVERY_DATABASE[1:2], indirect=True)


@pytest.fixture(params=EVERY_DATABASE)
def engine(request, tmp_path):
    with temporary_database(request.param, tmp_path) as engine:
        yield engine


@pytest.fixture
def store(engine, monkeypatch):
    """A large outbox without the index, in which only a-2 and a-4 are near a-3."""
    monkeypatch.setattr(aggregate_index, "NEARBY_IDS", 2)
    metadata = sa.MetaData()
    store = SqlAlchemyOutboxStore(engine, outbox_table(metadata))
    metadata.create_all(engine)
    for message_id in ("a-1", "b-1", "a-2", "a-3", "a-4", "b-2", "a-5"):
        send(store, message_id)
    fail(store, "a-6")
    return store


@pytest.fixture
def call(cli, engine):
    return lambda words: cli(words, "--database", engine.url.render_as_string(hide_password=False))


def execute(engine, statement):
    # PostgreSQL builds an index concurrently only outside a transaction.
    options = {"isolation_level": "AUTOCOMMIT"} if engine.name == "postgresql" else {}
    with engine.execution_options(**options).begin() as connection:
        connection.exec_driver_sql(statement)


def live_indexes(engine):
    indexes = sa.inspect(engine).get_indexes("outbox_message")
    return {index["name"]: index["column_names"] for index in indexes}


def timeline_ids(result):
    return [entry["message_id"] for entry in result.json["timeline"]]


def schema_check(call):
    report = json.loads(call("doctor --json").out)
    notes = [note for note in report["notes"] if note["check"] == "schema"]
    return report["checks"][0] | {"notes": notes}


def test_a_small_table_with_a_wide_range_of_ids_needs_no_index(engine, store):
    with engine.begin() as connection:
        assert aggregate_index.needs_aggregate_index(store.table, connection)
        kept = store.table.c.message_id.in_(["a-1", "a-6"])
        connection.execute(store.table.delete().where(~kept))

        assert not aggregate_index.needs_aggregate_index(store.table, connection)


def test_a_service_adds_the_index_only_on_request(engine):
    metadata = sa.MetaData()
    define_tables(metadata)
    Application.service("shop", engine, metadata=metadata).store.close()
    assert INDEX not in {index.name for index in outbox_table(metadata).indexes}

    for _ in range(2):
        Application.service("shop", engine, metadata=metadata, aggregate_index=True).store.close()
    metadata.create_all(engine)

    assert live_indexes(engine)[INDEX] == ["aggregate_id"]


def test_the_ddl_of_the_table_includes_it(engine):
    table = outbox_table(sa.MetaData(), aggregate_index=True)

    for statement in ddl(engine.name, table):
        execute(engine, statement)

    assert live_indexes(engine)[INDEX] == ["aggregate_id"]


def test_the_option_does_not_require_the_index(store):
    validate_schema(store.engine, outbox_table(sa.MetaData(), aggregate_index=True))

    assert INDEX not in live_indexes(store.engine)


def test_a_custom_store_takes_the_option_from_its_table():
    engine = create_memory_engine()
    metadata = sa.MetaData()
    store = SqlAlchemyOutboxStore(engine, outbox_table(metadata, "billing_outbox"))

    with pytest.raises(ConfigurationError, match=r"outbox_table\(metadata, name, aggregate_index"):
        Application.service("shop", engine, metadata=metadata, store=store, aggregate_index=True)


@pytest.mark.parametrize("is_new_table", [True, False])
def test_autogenerate_adds_it_and_never_drops_it(engine, tmp_path, is_new_table):
    def metadata_with(**options):
        convention = {"ix": "ix_%(constraint_name)s"}
        return outbox_table(sa.MetaData(naming_convention=convention), **options).metadata

    if not is_new_table:
        metadata_with().create_all(engine)
    project = Project(tmp_path, metadata_with(aggregate_index=True))
    project.migrate(engine.url)
    assert live_indexes(engine)[INDEX] == ["aggregate_id"]

    for target in (metadata_with(), sa.MetaData()):
        project.config.attributes["tables"] = target
        project.migrate(engine.url)

    assert INDEX in live_indexes(engine)


def test_without_it_show_lists_nearby_and_unsent_events_and_says_so(store, call):
    shown = call("show a-3 --json")

    assert timeline_ids(shown) == ["a-2", "a-3", "a-4", "a-6"]
    assert shown.json["timeline_is_partial"] is True
    assert REMARK in call("show a-3").err
    assert timeline_ids(call("show a-3 --context 1 --json")) == ["a-2", "a-3", "a-4"]
    call("show unknown").assert_error(1, "unknown")


def test_without_it_the_event_page_does_the_same(store):
    page = visitor_of(store).get("/message?id=a-3")

    assert REMARK in text_of(page)
    assert [name for name in ALL_OF_A if f"id={name}" in page.text] == ["a-2", "a-3", "a-4", "a-6"]


def test_without_it_the_method_still_finds_every_event(store):
    detail = OutboxOperations(store).message("a-3")

    assert [entry.message.message_id for entry in detail.timeline] == ALL_OF_A


def test_a_small_outbox_does_not_need_it(store, call, monkeypatch):
    monkeypatch.setattr(aggregate_index, "NEARBY_IDS", 4)

    shown = call("show a-1 --json")

    assert (timeline_ids(shown), shown.err) == (ALL_OF_A, "")
    assert schema_check(call)["notes"] == []


def test_doctor_gives_the_statement_that_completes_the_timeline(store, call):
    check = schema_check(call)
    assert check["status"] == "ok"
    (note,) = check["notes"]
    without_blocking = {"postgresql": "CONCURRENTLY", "mysql": "LOCK=NONE", "sqlite": ""}
    assert without_blocking[store.engine.name] in note["fix"]

    execute(store.engine, note["fix"])

    shown = call("show a-3 --json")
    assert (timeline_ids(shown), shown.err) == (ALL_OF_A, "")
    assert "timeline_is_partial" not in shown.json
    assert REMARK not in text_of(visitor_of(store).get("/message?id=a-3"))
    assert schema_check(call)["notes"] == []
    assert INDEX in live_indexes(store.engine)


@pytest.mark.parametrize("columns", ["aggregate_id, id", "aggregate_type, aggregate_id"])
def test_a_users_own_index_serves_as_well(store, call, columns):
    execute(store.engine, f"CREATE INDEX mine ON outbox_message ({columns})")

    assert timeline_ids(call("show a-3 --json")) == ALL_OF_A


@only_on_postgresql
def test_an_index_whose_build_has_failed_does_not_count(store, call):
    with pytest.raises(sa.exc.IntegrityError):
        execute(
            store.engine,
            f"CREATE UNIQUE INDEX CONCURRENTLY {INDEX} ON outbox_message (aggregate_id)",
        )

    assert REMARK in call("show a-3").err
    check = schema_check(call)
    assert (check["status"], check["notes"]) == ("warning", [])


@only_on_postgresql
def test_the_note_does_not_fail_doctor_for_a_user_who_may_not_read_the_outbox(store, cli):
    with user_with(store.engine, "INSERT ON outbox_message") as url:
        check = schema_check(lambda words: cli(words, "--database", url))

    assert (check["status"], check["notes"]) == ("ok", [])
