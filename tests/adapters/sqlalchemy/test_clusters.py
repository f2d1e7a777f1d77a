"""MySQL's clusters and compatible engines, whose responses the test server imitates."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import CommitOutcomeUnknownError, ConcurrencyError, OutboxSchemaError
from pragmatic_ddd.testing.messages import A_MINUTE, a_message
from pragmatic_ddd_sqlalchemy import SqlAlchemyUnitsOfWork
from tests.support.databases import mariadb_engine, outbox_database
from tests.support.sqlalchemy.models import Order
from tests.support.sqlalchemy.shop import shop_on

pytestmark = pytest.mark.service("mariadb")

_CONFLICTS = [
    (3101, "Plugin instructed the server to rollback the current transaction."),
    (1180, "Got error 149 - 'Lock deadlock; Retry transaction' during COMMIT"),
]


def fail_next_commit(engine, monkeypatch, number, message):
    def roll_back_and_fail(connection):
        monkeypatch.undo()
        connection.rollback()
        signal = "SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = %s, MESSAGE_TEXT = %s"
        connection.cursor().execute(signal, (number, message))

    monkeypatch.setattr(engine.dialect, "do_commit", roll_back_and_fail)


@pytest.mark.parametrize(
    ("number", "message", "expected"),
    [
        *((number, message, ConcurrencyError) for number, message in _CONFLICTS),
        (1180, "Got error 1 - 'Operation not permitted' during COMMIT", CommitOutcomeUnknownError),
        (1180, "Got error 1490 - 'Unknown error' during COMMIT", CommitOutcomeUnknownError),
    ],
)
def test_only_a_conflict_at_the_commit_is_a_concurrency_error(
    monkeypatch, number, message, expected
):
    with shop_on("mariadb") as shop, SqlAlchemyUnitsOfWork(shop.sessions)() as work:
        work.add(Order.place("o1"))
        fail_next_commit(shop.engine, monkeypatch, number, message)

        with pytest.raises(expected, match=str(number)) as raised:
            work.commit()

    assert raised.value.retryable == (expected is ConcurrencyError)


@pytest.mark.parametrize(("number", "message"), _CONFLICTS)
def test_the_store_repeats_a_transaction_after_a_conflict(monkeypatch, number, message):
    with outbox_database(mariadb_engine()) as database:
        store = database.store()
        store.store([a_message()])
        store.check_may_send()  # otherwise the next commit would be that of a read
        fail_next_commit(database.engine, monkeypatch, number, message)

        assert len(store.claim_pending(batch_size=1, lease=A_MINUTE)) == 1


@pytest.mark.parametrize("version", [(8, 0, 11), (99, 0, 0)], ids=["default", "configured"])
def test_tidb_is_rejected_by_name(monkeypatch, version):
    reported = f"{'.'.join(map(str, version))}-TiDB-v8.5.0"
    engine = mariadb_engine()

    @sa.event.listens_for(engine, "before_cursor_execute", retval=True, named=True)
    def report_tidb(statement, parameters, **_):
        return statement.replace("VERSION()", f"'{reported}'"), parameters

    with outbox_database(engine) as database:
        monkeypatch.setattr(engine.dialect, "server_version_info", version)
        store = database.store()
        for use in (store.validate_schema, store.backlog, lambda: store.store([a_message()])):
            with pytest.raises(OutboxSchemaError, match="TiDB is not supported") as raised:
                use()
            assert len(raised.value.problems) == 1
