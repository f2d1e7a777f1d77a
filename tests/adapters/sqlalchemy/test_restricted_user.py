"""A PostgreSQL user from whom row-level security or missing grants hide rows."""

import datetime as dt
import re
import secrets

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.administration import Administration
from pragmatic_ddd_app.doctor.comparison import Mismatch, StoredWorkComparison
from pragmatic_ddd_sqlalchemy import (
    SqlAlchemyOutboxStore,
    durable_tables,
    outbox_archive_table,
    outbox_table,
)
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations, SubscriberOperations
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS, DatabaseChecks
from tests.support.console_visitor import visitor_of
from tests.support.databases import postgresql_engine

pytestmark = pytest.mark.service("postgresql")


@pytest.fixture
def owner():
    engine = postgresql_engine()
    yield engine
    engine.dispose()


def execute(engine, statements):
    with engine.begin() as connection:
        connection.exec_driver_sql(statements)


@pytest.fixture
def store(owner):
    """A store with one SENT row, whose user has grants only on the outbox."""
    name = f"restricted_{secrets.token_hex(4)}"
    table = outbox_table(sa.MetaData(schema=name))
    execute(owner, f"CREATE SCHEMA {name}; CREATE USER {name} PASSWORD '{name}'")
    table.create(owner)
    execute(owner, f"GRANT USAGE ON SCHEMA {name} TO {name}; GRANT ALL ON {table} TO {name}")
    engine = sa.create_engine(owner.url.set(username=name, password=name))
    store = SqlAlchemyOutboxStore(engine, table)
    store.store([a_message()])
    store.mark_sent(delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
    yield store
    engine.dispose()
    execute(owner, f"DROP SCHEMA {name} CASCADE; DROP USER {name}")


def grants_status(store):
    results = DatabaseChecks(store).run(skip=set(CHECKS) - {"grants"})
    return next(result.status for result in results if result.check == "grants")


@pytest.mark.parametrize(
    ("policies", "status"),
    [
        (["TO CURRENT_USER USING (true)"], "error"),
        (["USING (aggregate_id = 'tenant')"], "error"),
        (["USING (true)", "AS RESTRICTIVE USING (id < 0)"], "error"),
        (["FOR SELECT USING (true)", "FOR UPDATE USING (true)"], "error"),
        (["USING (true)"], "ok"),
    ],
)
def test_row_level_security_is_reported_if_it_can_hide_rows(owner, store, policies, status):
    execute(owner, f"ALTER TABLE {store.table} ENABLE ROW LEVEL SECURITY")
    for number, policy in enumerate(policies):
        execute(owner, f"CREATE POLICY policy_{number} ON {store.table} {policy}")

    if status == "ok":
        store.validate_schema()
    else:
        with pytest.raises(OutboxSchemaError, match=r"row-level security .* USING \(true\)"):
            store.validate_schema()

    assert grants_status(store) == status
    assert grants_status(SqlAlchemyOutboxStore(owner, store.table)) == "ok"
    assert store.purge(older_than=dt.timedelta()) == (1 if status == "ok" else 0)


@pytest.mark.parametrize(
    ("restart", "is_behind"),
    [("RESTART", True), ("RESTART WITH 2", False)],
)
def test_a_sequence_behind_its_table_is_rejected_if_it_can_be_read(
    owner, store, restart, is_behind
):
    execute(owner, f"ALTER TABLE {store.table} ALTER COLUMN id {restart}")
    of_owner = SqlAlchemyOutboxStore(owner, store.table)

    store.validate_schema()
    if is_behind:
        with pytest.raises(OutboxSchemaError, match="is behind its table") as raised:
            of_owner.validate_schema()
        results = DatabaseChecks(of_owner).run(skip=set(CHECKS) - {"schema"})
        assert "error" in [result.status for result in results]
        execute(owner, re.search("SELECT setval.*", str(raised.value))[0])
    of_owner.validate_schema()


def test_unreadable_tables_stop_a_purge_but_not_a_resend(owner, store, caplog):
    metadata = store.table.metadata
    outbox_table(metadata, "billing_outbox")
    outbox_archive_table(metadata)
    durable_tables(metadata)
    metadata.create_all(owner)

    assert store.purge(older_than=dt.timedelta()) == 0
    assert OutboxOperations(store).resend(since=dt.datetime(2020, 1, 1, tzinfo=dt.UTC)) == 1
    assert "counting them needs SELECT" in caplog.text
    assert "may not read the subscribers' tables" in caplog.text


def test_the_console_shows_the_outbox_if_the_durable_tables_are_unreadable(owner, store):
    durable_tables(store.table.metadata)
    store.table.metadata.create_all(owner)
    visitor = visitor_of(store, subscribers=SubscriberOperations(store))

    for path in ("/", "/failed"):
        assert "may not read the tables of subscribers" in visitor.get(path).text
    for path in ("/blocked", "/messages?outcome=failed", "/messages?q=order_id=1"):
        assert visitor.get(path).is_success
    assert "Published" in visitor.click(visitor.get("/messages"), "shop.order.paid").text


def test_doctor_skips_the_durable_tables_that_the_user_may_not_read(owner, store):
    durable_tables(store.table.metadata)
    store.table.metadata.create_all(owner)

    results = DatabaseChecks(store).run(skip=set(CHECKS) - {"deliveries", "timers"})

    by_check = {result.check: result for result in results}
    for check in ("deliveries", "timers"):
        assert by_check[check].status == "skipped"
        assert by_check[check].skip_reason == "this user may not read the durable tables"


def test_the_comparison_with_the_code_leaves_out_only_the_part_that_is_denied(owner, store):
    def reading(table):
        def part(connection):
            yield Mismatch(problem=table, fix="none")
            connection.exec_driver_sql(f"SELECT 1 FROM {table} LIMIT 0")

        return part

    app = Application.service("shop", store.engine, metadata=store.table.metadata, store=store)
    comparison = StoredWorkComparison(Administration(app._wiring, app._subscriptions), roles=())
    durable = durable_tables(store.table.metadata)
    store.table.metadata.create_all(owner)
    outbox = store.table.fullname

    found = comparison.read(reading(outbox), reading(durable.timers.fullname), reading(outbox))
    store.close()

    assert [mismatch.problem for mismatch in found] == [outbox, outbox]
