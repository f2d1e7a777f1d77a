"""``create_tables`` runs the same SQL in every release, because users' old revisions call it.

Never change a file in ``migration_sql`` to make this test pass; only add tables to it. To change a
table, keep its first definition for ``create_tables``, and offer the change as another function.
"""

import io
import re
from pathlib import Path

import pytest
from alembic.migration import MigrationContext
from alembic.operations import Operations

from pragmatic_ddd_sqlalchemy.migrations import create_tables
from tests.support.sqlalchemy.tables import every_table


def offline_sql(dialect_name):
    output = io.StringIO()
    options = {"as_sql": True, "output_buffer": output}
    with Operations.context(MigrationContext.configure(dialect_name=dialect_name, opts=options)):
        create_tables(*sorted(every_table().tables))
    return output.getvalue()


def statements(sql):
    """Split SQL, ignoring white space and the order of table options, which SQLAlchemy chooses."""
    found = []
    for statement in sql.split(";"):
        body, parenthesis, options = statement.rpartition("\n)")
        text = " ".join([body, parenthesis, *sorted(options.split())]) if body else statement
        found.append(re.sub(r"\s+", " ", text).strip())
    return found


@pytest.mark.parametrize(
    ("dialect_name", "file_name"),
    [
        ("postgresql", "postgresql.sql"),
        ("mysql", "mysql.sql"),
        ("mariadb", "mysql.sql"),
        ("sqlite", "sqlite.sql"),
    ],
)
def test_create_tables_runs_the_released_sql(dialect_name, file_name):
    released = (Path(__file__).parent / "migration_sql" / file_name).read_text()

    assert statements(offline_sql(dialect_name)) == statements(released)
