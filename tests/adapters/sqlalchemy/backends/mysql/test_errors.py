"""The classification of the errors that real mistakes cause on MySQL and MariaDB."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError, is_conflict, translated
from tests.support.databases import own_database

pytestmark = pytest.mark.service("mariadb")

MISTAKES = {
    "ambiguous column": "SELECT id FROM item AS a, item AS b",
    "repeated alias": "SELECT 1 FROM item, item",
    "several rows": "SELECT (SELECT id FROM item)",
    "several columns": "SELECT 1 = (SELECT 1, 2)",
    "uneven union": "SELECT 1 UNION SELECT 1, 2",
    "too few values": "INSERT INTO item (id, amount) VALUES (3)",
    "unknown function": "SELECT no_such_function(1)",
    "unknown procedure": "CALL no_such_procedure()",
    "too many arguments": "SELECT LOWER('a', 'b')",
    "unknown collation": "SELECT 'a' COLLATE no_such_collation",
    "division by zero": "UPDATE item SET amount = 1 / 0",
    "overflow": "SELECT 9223372036854775807 + id FROM item",
    "invalid date": "UPDATE item SET amount = YEAR(STR_TO_DATE('x', '%Y'))",
    "invalid JSON": "UPDATE item SET details = '{'",
    "invalid JSON argument": "UPDATE item SET details = JSON_EXTRACT('{', '$')",
    "invalid JSON path": "UPDATE item SET details = JSON_EXTRACT('1', 'x')",
    "invalid pattern": "SELECT 'a' REGEXP '('",
    "generated column": "UPDATE item SET twice = 1",
}


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with own_database("mariadb", tmp_path_factory.mktemp("errors")) as url:
        engine = sa.create_engine(url)
        with engine.begin() as connection:
            connection.exec_driver_sql(
                "CREATE TABLE item (id INT PRIMARY KEY, amount INT, details JSON,"
                " twice INT AS (amount * 2))"
            )
            connection.exec_driver_sql("INSERT INTO item (id) VALUES (1), (2)")
        yield engine
        engine.dispose()


def error_of(engine, statement):
    with engine.connect() as connection, pytest.raises(OutboxStoreError) as raised, translated():
        connection.execute(sa.text(statement))
    return raised.value


@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_in_a_statement_is_not_retryable(engine, mistake):
    error = error_of(engine, MISTAKES[mistake])

    assert isinstance(error, RefusedByDatabaseError), error
    assert not error.retryable


def test_a_lost_savepoint_is_retryable_although_it_has_the_number_of_an_unknown_function(engine):
    assert error_of(engine, "ROLLBACK TO SAVEPOINT lost").retryable


def test_a_lock_that_is_not_available_at_once_is_a_conflict(engine):
    with engine.begin() as holder:
        holder.exec_driver_sql("SELECT id FROM item FOR UPDATE")

        error = error_of(engine, "SELECT id FROM item FOR UPDATE NOWAIT")

    assert error.retryable
    assert is_conflict(error.__cause__)
