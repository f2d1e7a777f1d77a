"""``app.migrate()`` on the tables of a release, and what a start says before and after it."""

import datetime as dt
import io
import json
import re
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from alembic.autogenerate import compare_metadata, produce_migrations
from alembic.migration import MigrationContext
from alembic.operations import Operations
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.logs.log_lines import describe_error
from pragmatic_ddd.errors import ConfigurationError, OutboxSchemaError
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.migration import heartbeats, saga_records, steps
from pragmatic_ddd_cli.commands import execute
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import define_tables, outbox_destination_table, validate_schema
from pragmatic_ddd_sqlalchemy.migrations import upgrade_to_format_10
from pragmatic_ddd_sqlalchemy.operations import subscriber_operations
from pragmatic_ddd_sqlalchemy.store.destination_timer import DestinationTimer
from pragmatic_ddd_sqlalchemy.table_catalog import all_tables
from tests.compat.application import ACCOUNTS, billing_service
from tests.compat.database import restored
from tests.compat.sample import Billed, released
from tests.compat.workflow import Base, Dunning, Workflow
from tests.support.databases import EVERY_DATABASE, user_with
from tests.support.durable.service import Step, publish
from tests.support.hand_wired import HandWiredProgram
from tests.support.script import ROOT
from tests.support.waiting import eventually

_FORMAT_9 = "1.0.0rc2"


@contextmanager
def stopped_service(database="sqlite", release=_FORMAT_9):
    snapshot = released(release, database)
    with restored(database, snapshot["ddl"], snapshot["workflow_rows"]) as url:
        yield url


def run_sql(url, statement, **values: object):
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        result = connection.execute(sa.text(statement), values)
        return result.all() if result.returns_rows else None


@contextmanager
def alembic_on(url, **options: object):
    with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
        context = MigrationContext.configure(connection, opts=options)
        with Operations.context(context) as operations:
            yield context, operations


def library_differences(url, metadata):
    def is_ours(name, kind, _parents):
        return kind != "table" or name.startswith(("outbox_", "durable_"))

    with alembic_on(url, include_name=is_ours, compare_server_default=True) as (context, _):
        return compare_metadata(context, metadata)


def service_tables():
    metadata = sa.MetaData()
    define_tables(metadata)
    return metadata


def assert_names_the_command(app):
    with pytest.raises(OutboxSchemaError, match="pragmatic-ddd migrate"):
        app.start()
    assert any("pragmatic-ddd migrate" in finding.fix for finding in app.diagnose())


def test_the_start_and_doctor_name_the_command_until_it_has_run():
    with stopped_service() as url:
        app = Workflow(url).app
        assert_names_the_command(app)
        Base.metadata.create_all(app.engine)
        assert_names_the_command(app)

        app.migrate()

        assert run_sql(url, "SELECT * FROM outbox_format") == [("outbox_message", 10)]
        assert run_sql(url, "SELECT * FROM outbox_destination") == [
            ("outbox_message", "no-broker", "outbox_message")
        ]
        assert not any("migrate" in finding.fix for finding in app.diagnose())
        with app:
            assert app.is_running


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_alembic_changes_the_tables_but_does_not_replace_the_command(database):
    with stopped_service(database) as url:
        assert library_differences(url, service_tables())
        for _ in range(2):
            with alembic_on(url):
                upgrade_to_format_10()
        assert library_differences(url, service_tables()) == []

        app = Workflow(url).app
        assert_names_the_command(app)
        app.migrate()
        with app:
            assert app.is_running


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_the_records_that_a_restore_in_place_has_left_are_rejected(database):
    read_timer = "SELECT payload FROM durable_timer WHERE name = '(destination)'"
    restore_timer = "UPDATE durable_timer SET payload = :payload WHERE name = '(destination)'"
    with stopped_service(database) as url:
        [(backed_up,)] = run_sql(url, read_timer)
        app = Workflow(url).app
        app.migrate()
        run_sql(url, restore_timer, payload=backed_up)

        with pytest.raises(OutboxSchemaError, match="restored over"):
            app.start()
        with pytest.raises(OutboxSchemaError, match="restored over"):
            app.migrate()
        [fix] = [finding.fix for finding in app.diagnose() if "restored over" in finding.problem]
        [heading] = re.findall(r'follow "(.+?)" in the manual', fix)
        guide = (ROOT / "docs/how-to/database.md").read_text()
        steps = guide.partition(f"# {heading}\n")[2].partition("\n#")[0]
        left_tables = re.findall(r"`((?:outbox|durable)_\w+)`", steps)
        assert len(left_tables) == 6

        for table in left_tables:
            run_sql(url, f"DROP TABLE {table}")
        app.migrate()
        with app:
            assert app.is_running


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_the_repair_after_an_earlier_sender_restores_the_fence_of_its_outbox(database):
    read_timer = "SELECT payload FROM durable_timer WHERE name = '(destination)'"
    write_timer = "UPDATE durable_timer SET payload = :payload WHERE name = '(destination)'"
    with stopped_service(database) as url:
        [(earlier_payload,)] = run_sql(url, read_timer)
        app = Workflow(url).app
        app.migrate()
        run_sql(url, write_timer, payload=earlier_payload)
        other_timer = DestinationTimer(sa.Table("other_outbox", sa.MetaData()))
        with sa.create_engine(url, poolclass=sa.NullPool).begin() as connection:
            other_timer.fence(connection)
        [fence] = set(run_sql(url, read_timer)) - {(earlier_payload,)}

        [fix] = [finding.fix for finding in app.diagnose() if "restored over" in finding.problem]
        [statement] = re.findall(r"(UPDATE .+')", fix)
        run_sql(url, statement)

        assert run_sql(url, read_timer) == [fence, fence]
        with app:
            assert app.is_running


@pytest.mark.service("postgresql")
def test_the_rejection_of_a_restore_names_the_schema_of_a_tenant():
    with stopped_service("postgresql") as url:
        run_sql(url, "ALTER SCHEMA public RENAME TO acme")
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        tenant = engine.execution_options(schema_translate_map={None: "acme"})
        app = Application.service("billing", tenant, metadata=sa.MetaData())
        app.store.table.metadata.tables["outbox_format"].create(tenant)
        run_sql(url, "INSERT INTO acme.outbox_format VALUES ('outbox_message', 10)")

        with pytest.raises(OutboxSchemaError, match="outbox_message in the schema acme") as raised:
            app.migrate()
        printed = describe_error(raised.value)  # the command line shortens a long message
        assert "UPDATE acme.durable_timer SET" in printed
        assert printed.endswith("the events that it has sent")


def test_doctor_does_not_call_a_database_unmigrated_if_it_cannot_see_the_record():
    with stopped_service() as url:
        Workflow(url).app.migrate()
        # MySQL hides a table from a user without a grant.
        run_sql(url, "ALTER TABLE outbox_format RENAME TO hidden")

        problems = [finding.problem for finding in Workflow(url).app.diagnose()]

    assert any("outbox_format" in problem for problem in problems)
    assert not any("has not been migrated" in problem for problem in problems)


def test_status_and_doctor_name_both_steps_before_and_after_alembic(monkeypatch, capsys):
    def assert_status_names_them():
        assert execute(["status", "--app", f"{__name__}:APP"]) == 1
        error = capsys.readouterr().err
        assert "pragmatic-ddd migrate" in error
        assert "upgrade_to_format_10()" in error

    with stopped_service() as url:
        app = Workflow(url).app
        monkeypatch.setitem(globals(), "APP", app)
        assert "upgrade_to_format_10()" in app.diagnose()[0].fix
        assert_status_names_them()

        with alembic_on(url):
            upgrade_to_format_10()
        assert_status_names_them()


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_a_program_that_is_wired_by_hand_needs_only_the_destination_table(database):
    serializer = OrjsonEventSerializer(EventTypeRegistry(Step))
    events = InMemoryEventManager(serializer)
    handled = []
    events.register_subscriber("note", Step, lambda event: handled.append(event.label))
    snapshot = released(_FORMAT_9, database)
    outbox_ddl = [lines for lines in snapshot["ddl"] if "outbox_message" in lines[0]]
    with restored(database, outbox_ddl, {}) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        outbox_destination_table(sa.MetaData()).create(engine)
        publish(HandWiredProgram(engine, serializer, events, {}, is_eager=False), "a1")
        engine = sa.create_engine(url, poolclass=sa.NullPool)

        with HandWiredProgram(engine, serializer, events, {}) as program:
            program.store.validate_schema()
            publish(program, "a2")
            eventually(lambda: handled == ["a1", "a2"])

        assert set(sa.inspect(engine).get_table_names()) == {
            "outbox_message",
            "outbox_destination",
            ACCOUNTS.name,
        }


def test_alembic_creates_the_tables_that_the_first_format_lacks():
    with restored("sqlite", released("0.1.0", "sqlite")["ddl"], {}) as url:
        with alembic_on(url):
            upgrade_to_format_10()

        assert library_differences(url, service_tables()) == []


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_the_offline_sql_upgrades_the_last_format(database):
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output}
    dialect = database.replace("mariadb", "mysql")
    with Operations.context(MigrationContext.configure(dialect_name=dialect, opts=options)):
        upgrade_to_format_10()

    with stopped_service(database) as url:
        for statement in output.getvalue().split(";")[:-1]:
            run_sql(url, statement)

        assert library_differences(url, service_tables()) == []


def test_an_autogenerated_revision_does_not_replace_the_command():
    with stopped_service() as url:
        with alembic_on(url) as (context, operations):
            for change in produce_migrations(context, service_tables()).upgrade_ops.ops:
                if change.table_name.startswith(("outbox_", "durable_")):
                    for operation in getattr(change, "ops", [change]):
                        operations.invoke(operation)

        assert library_differences(url, service_tables()) == []
        assert_format_9_is_rejected(url)
        assert_names_the_command(Workflow(url).app)


def test_autogenerate_keeps_earlier_tables_that_the_metadata_lacks():
    with stopped_service() as url:
        assert library_differences(url, sa.MetaData()) == []


def assert_format_9_is_rejected(url):
    """Its applications validate this table in every role; see test_migration_sql.py for its SQL."""
    timers = all_tables(None, is_first=True)["durable_timer"]
    with pytest.raises(OutboxSchemaError, match="missing index durable_timer_message"):
        validate_schema(sa.create_engine(url, poolclass=sa.NullPool), timers)


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_two_runs_at_once_migrate_and_lock_out_the_earlier_format(database):
    with stopped_service(database) as url:
        apps = [Workflow(url).app for _ in range(2)]

        with ThreadPoolExecutor() as pool:
            list(pool.map(Application.migrate, apps))

        assert library_differences(url, service_tables()) == []
        assert run_sql(url, "SELECT * FROM outbox_format") == [("outbox_message", 10)]
        assert_format_9_is_rejected(url)


@pytest.mark.service("mariadb")
def test_a_table_that_another_run_rebuilds_is_read_again():
    """On MySQL, reflection starts the snapshot, which cannot read a table that is newer."""
    rebuilds = ["ALTER TABLE durable_subscription FORCE"]

    def rebuild_before_the_read(_connection, _cursor, statement, *_):
        if rebuilds and "FROM durable_subscription \n LIMIT" in statement:
            run_sql(url, rebuilds.pop())

    with stopped_service("mariadb") as url:
        app = Workflow(url).app
        sa.event.listen(app.engine, "before_cursor_execute", rebuild_before_the_read)

        app.migrate()

        assert rebuilds == []
        assert library_differences(url, service_tables()) == []


def saga_statuses(url):
    return dict(run_sql(url, "SELECT saga_key, status FROM durable_saga"))


def add_forgotten_sagas(url, keys):
    for key in keys:
        run_sql(url, "INSERT INTO dunnings (id, outcome, version) VALUES (:id, 'paid', 2)", id=key)


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_sagas_without_a_record_stay_completed_even_after_an_interruption(database, monkeypatch):
    def record_first_page(timers, saga, after, connection):
        if after is not None:
            raise KeyboardInterrupt
        return saga_records.record_page(timers, saga, after, connection)

    monkeypatch.setattr(saga_records, "_PAGE_SIZE", 2)
    keys = ["0", "Z", "old", "zz", "\u00e4rger"]
    with stopped_service(database) as url:
        recorded = saga_statuses(url)
        assert "RUNNING" in recorded.values()
        add_forgotten_sagas(url, keys)
        with monkeypatch.context() as patch:
            patch.setattr(steps, "record_page", record_first_page)
            with pytest.raises(KeyboardInterrupt):
                Workflow(url).app.migrate()

        Workflow(url).app.migrate()

        assert saga_statuses(url) == recorded | dict.fromkeys(keys, "COMPLETED")


def test_a_saga_that_the_same_release_renames_is_not_recorded_as_completed(monkeypatch):
    monkeypatch.setattr(Dunning, "aggregate_name", "compat.arrears")
    with stopped_service() as url:
        add_forgotten_sagas(url, ["old"])

        Workflow(url).app.migrate()

        renamed = "SELECT saga_key FROM durable_saga WHERE saga_type = 'compat.arrears'"
        assert run_sql(url, renamed) == [("old",)]


def test_a_saga_of_another_worker_is_recorded_if_it_is_mapped():
    with stopped_service() as url:
        run_sql(url, "DELETE FROM durable_saga")
        add_forgotten_sagas(url, ["old"])

        billing_service(url, Base.metadata).migrate()

        assert saga_statuses(url)["old"] == "COMPLETED"


@pytest.mark.parametrize("database", EVERY_DATABASE)
def test_the_migration_changes_nothing_while_the_application_lacks_a_saga(database):
    with stopped_service(database) as url:
        add_forgotten_sagas(url, ["old"])

        with pytest.raises(ConfigurationError, match=r"saga compat\.dunning .* routers"):
            billing_service(url, sa.MetaData()).migrate()

        assert_names_the_command(Workflow(url).app)
        Workflow(url).app.migrate()
        assert saga_statuses(url)["old"] == "COMPLETED"


def test_a_removed_saga_does_not_block_the_migration(monkeypatch):
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0)
    with stopped_service() as url:
        with alembic_on(url):
            upgrade_to_format_10()
        assert execute(["subscribers", "remove", "compat.dunning", "--yes", "--database", url]) == 0

        billing_service(url, sa.MetaData()).migrate()


@pytest.mark.service("postgresql")
def test_the_migration_changes_nothing_while_row_level_security_hides_sagas():
    with stopped_service("postgresql") as url:
        run_sql(url, "ALTER TABLE dunnings ENABLE ROW LEVEL SECURITY")
        admin = sa.create_engine(url, poolclass=sa.NullPool)
        with user_with(admin, "ALL ON ALL TABLES IN SCHEMA public") as restricted_url:
            app = Workflow(restricted_url).app
            with pytest.raises(ConfigurationError, match=r"hides all rows of dunnings.*BYPASSRLS"):
                app.migrate()
            app.engine.dispose()

        assert not sa.inspect(admin).has_table("outbox_format")


def test_a_saga_whose_table_the_migration_cannot_see_is_reported(caplog):
    with stopped_service() as url:
        run_sql(url, "ALTER TABLE dunnings RENAME TO elsewhere")

        Workflow(url).app.migrate()

    assert "saga compat.dunning has run, but its table dunnings is missing" in caplog.text


def test_the_senders_of_the_earlier_format_find_their_destination_retired():
    with stopped_service() as url:
        Workflow(url).app.migrate()

        [(payload,)] = run_sql(url, "SELECT payload FROM durable_timer WHERE name = outbox")
        assert json.loads(payload)["retired"] == "group:outbox_message"


def test_other_settings_than_those_of_the_outbox_are_rejected():
    with stopped_service() as url:
        settings = {"outbox.destination": "staging"}
        other = billing_service(url, sa.MetaData(), events=[Billed], settings=settings)

        tables = run_sql(url, "SELECT sql FROM sqlite_master")

        with pytest.raises(ConfigurationError, match=r"would send to .* copy .* --skip-broker"):
            other.migrate()

        assert run_sql(url, "SELECT sql FROM sqlite_master") == tables
        assert_names_the_command(Workflow(url).app)


def test_an_async_engine_migrates():
    with stopped_service() as url:
        engine = create_async_engine(url.replace("sqlite:", "sqlite+aiosqlite:"))
        app = Application.service("billing", engine, metadata=Base.metadata, group="outbox_message")

        app.migrate()

        assert run_sql(url, "SELECT * FROM outbox_format") == [("outbox_message", 10)]


def beat(url):
    now = dt.datetime.now(dt.UTC).strftime("%Y-%m-%d %H:%M:%S.%f")
    run_sql(url, "UPDATE durable_subscription SET served_at = :now", now=now)


def renew_lease(url):
    payload = json.dumps({"present": "group:outbox_message", "leases": {"a": time.time() + 30}})
    run_sql(url, "UPDATE durable_timer SET payload = :text WHERE name = outbox", text=payload)


def send(url):
    run_sql(
        url,
        "INSERT INTO outbox_message (message_id, aggregate_type, aggregate_id, event_index, "
        "event_type, event_version, payload, headers, status, attempts, failures, due_at, "
        "created_at, sent_at) VALUES (:now, 'a', '1', 0, 'e', 1, '{}', '{}', 'SENT', 0, 0, :now, "
        ":now, :now)",
        now=dt.datetime.now(dt.UTC).strftime("%Y-%m-%d %H:%M:%S.%f"),
    )


@pytest.mark.parametrize("advance", [beat, renew_lease, send])
def test_it_refuses_while_the_service_runs_and_waits_after_it_has_stopped(advance, monkeypatch):
    with stopped_service() as url:
        app = Workflow(url).app
        advance(url)
        tables = run_sql(url, "SELECT sql FROM sqlite_master")

        def read_then_advance(*arguments):
            found = transaction(*arguments)
            advance(url)
            return found

        transaction = steps.Migration._transaction
        with monkeypatch.context() as patch:
            patch.setattr(steps, "_POLL_SECONDS", 0.01)
            patch.setattr(steps.Migration, "_transaction", read_then_advance)
            with pytest.raises(ConfigurationError, match="still running"):
                app.migrate()
        assert run_sql(url, "SELECT sql FROM sqlite_master") == tables

        monkeypatch.setattr(heartbeats, "QUIET_PERIOD", dt.timedelta(seconds=0.4))
        started = time.monotonic()
        advance(url)
        app.migrate()
        assert time.monotonic() - started >= 0.39


def test_it_waits_neither_for_another_service_nor_on_a_migrated_database(monkeypatch):
    monkeypatch.setattr(heartbeats, "QUIET_PERIOD", dt.timedelta(days=1))
    with stopped_service() as url:
        run_sql(url, "UPDATE durable_subscription SET consumer_group = 'other'")
        beat(url)
        app = Workflow(url).app
        app.migrate()

        run_sql(url, "UPDATE durable_subscription SET consumer_group = 'outbox_message'")
        with app:
            app.migrate()

            assert run_sql(url, "SELECT * FROM outbox_format") == [("outbox_message", 10)]
