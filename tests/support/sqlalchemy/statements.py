"""Records the statements that an engine executes."""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.primitives.sql import Sql


@contextmanager
def statements_of(engine: sa.Engine) -> Iterator[list[str]]:
    """Collect the statements that go to the server, without those that set up a connection."""
    seen: list[str] = []

    def remember(*arguments: object) -> None:
        seen.append(str(arguments[2]).split("--")[0].strip())

    sa.event.listen(engine, "before_cursor_execute", remember)
    try:
        yield seen
    finally:
        sa.event.remove(engine, "before_cursor_execute", remember)


@contextmanager
def rows_read_on_mysql(engine: sa.Engine) -> Iterator[list[int]]:
    """Collect the number of rows that the server reads for each statement."""
    counts: list[int] = []

    def total(connection: sa.Connection) -> int:
        with closing(connection.connection.cursor()) as cursor:
            cursor.execute("SHOW SESSION STATUS LIKE 'Handler_read%'")
            return sum(int(value) for _, value in cursor.fetchall())

    def before(connection: sa.Connection, *_: object) -> None:
        counts.append(-total(connection))

    def after(connection: sa.Connection, *_: object) -> None:
        counts[-1] += total(connection)

    sa.event.listen(engine, "before_cursor_execute", before)
    sa.event.listen(engine, "after_cursor_execute", after)
    try:
        yield counts
    finally:
        sa.event.remove(engine, "before_cursor_execute", before)
        sa.event.remove(engine, "after_cursor_execute", after)


def once_after(engine: sa.Engine, statement: Sql, do: Callable[[], object]) -> None:
    """Call a function once, right after the first execution of a statement."""
    times = iter([True])

    def executed(connection: sa.Connection, _: object, text: str, *__: object) -> None:
        if text == statement.text_for(connection.dialect) and next(times, False):
            do()

    sa.event.listen(engine, "after_cursor_execute", executed)
