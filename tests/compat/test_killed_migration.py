"""A migration that is killed before any of its statements or commits can be run again."""

import collections
import itertools
import os
import signal
from contextlib import contextmanager

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import OutboxSchemaError
from tests.compat.database import dump, restored
from tests.compat.sample import released
from tests.compat.workflow import Workflow
from tests.support.databases import EVERY_DATABASE

pytestmark = pytest.mark.filterwarnings("ignore:.*multi-threaded.*fork:DeprecationWarning")

_WRITES = ("CREATE", "ALTER", "DROP", "INSERT", "UPDATE", "DELETE")
_SQLITE, _POSTGRESQL, _MARIADB = EVERY_DATABASE
_SLOW_POSTGRESQL = pytest.param("postgresql", marks=[*_POSTGRESQL.marks, pytest.mark.slow])


@contextmanager
def of_format_9(database):
    snapshot = released("1.0.0rc2", database)
    unused = ("inbox_", "event_places", "id_segment", "_archive", "_limit", "_burst", "_model")
    ddl = [lines for lines in snapshot["ddl"] if not any(name in lines[0] for name in unused)]
    rows = dict(snapshot["workflow_rows"])
    del rows["durable_queue"]  # so that the migration has orphans to requeue
    with restored(database, ddl, rows) as url:
        yield Workflow(url).app


@contextmanager
def without_tables(database):
    with restored(database, [], {}) as url:
        yield Workflow(url).app


def is_killed(app, is_fatal):
    """Migrate in a child, which gets SIGKILL before the first statement that is fatal."""
    if (child := os.fork()) != 0:
        exit_code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert exit_code in (0, -signal.SIGKILL)
        return exit_code != 0

    def before(statement):
        if is_fatal(" ".join(statement.split())):
            os.kill(os.getpid(), signal.SIGKILL)

    try:
        sa.event.listen(
            sa.Engine, "before_cursor_execute", lambda *given: before(f"{given[2]} {given[3]}")
        )
        sa.event.listen(sa.Engine, "commit", lambda _: before("COMMIT"))
        app.migrate()
        os._exit(0)
    finally:
        os._exit(1)


def write_number(number):
    counter = itertools.count()
    return lambda statement: statement.startswith(_WRITES) and next(counter) == number


def first_not_in(log):
    """Pick the first statement at which no earlier run was killed, and add it to the file."""
    earlier = set(log.read_text().splitlines())
    occurrences = collections.Counter()

    def is_fatal(statement):
        occurrences[statement] += 1
        line = f"{occurrences[statement]} {statement}"
        if line not in earlier:
            with log.open("a") as file:
                file.write(f"{line}\n")
        return line not in earlier

    return is_fatal


def state_of(app):
    inspector = sa.inspect(app.engine)
    layout = {
        table.name: (
            [column["name"] for column in inspector.get_columns(table.name)],
            sorted(index["name"] for index in inspector.get_indexes(table.name)),
        )
        for table in app.tables
    }
    return layout, dump(app.engine, app.tables)


def migrated_state(earlier, database):
    with earlier(database) as app:
        app.migrate()
        return state_of(app)


@pytest.mark.timeout(300)
@pytest.mark.parametrize("database", [_SQLITE, _SLOW_POSTGRESQL, _MARIADB])
def test_after_a_kill_before_any_change_only_the_migration_continues(database):
    expected = migrated_state(of_format_9, database)
    for number in itertools.count():
        with of_format_9(database) as app:
            if not is_killed(app, write_number(number)):
                break
            with pytest.raises(OutboxSchemaError, match="pragmatic-ddd migrate"):
                app.start()

            app.migrate()

            assert state_of(app) == expected, f"killed before change {number}"
    assert number >= 8


@pytest.mark.slow
@pytest.mark.timeout(900)
@pytest.mark.parametrize("database", EVERY_DATABASE)
@pytest.mark.parametrize("earlier", [of_format_9, without_tables])
def test_each_run_is_killed_one_statement_later_until_one_finishes(earlier, database, tmp_path):
    expected = migrated_state(earlier, database)
    log = tmp_path / "kills.txt"
    log.touch()
    with earlier(database) as app:
        while is_killed(app, first_not_in(log)):
            pass

        assert state_of(app) == expected
    assert len(log.read_text().splitlines()) > 50
