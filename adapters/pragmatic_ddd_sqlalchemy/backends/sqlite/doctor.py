"""The checks of ``doctor`` on SQLite."""

import os
from collections.abc import Iterator
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, warning
from pragmatic_ddd_sqlalchemy.backends.interfaces.doctor import IDatabaseChecks
from pragmatic_ddd_sqlalchemy.backends.sqlite.preparation import is_in_memory
from pragmatic_ddd_sqlalchemy.backends.sqlite.unprepared import is_unprepared


class SqliteChecks(IDatabaseChecks):
    """Checks the file, its permissions and its journal mode."""

    server = None

    def missing_file(self, engine: sa.Engine) -> Path | None:
        if is_in_memory(engine) or "uri" in engine.url.query:
            return None
        file = Path(engine.url.database or "")
        return None if file.exists() else file.absolute()

    def read_only_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        if is_in_memory(connection.engine):
            return
        file = Path(connection.exec_driver_sql("PRAGMA database_list").all()[0].file)
        if connection.engine.url.query.get("mode") == "ro":
            yield Problem("the database is read-only", "remove mode=ro from the URL")
        for path in (file, file.parent):  # the directory holds the write-ahead log
            if not os.access(path, os.W_OK):
                yield Problem(f"{path} is not writable", "give this user write permission on it")

    def isolation_problems(self, connection: sa.Connection) -> Iterator[Problem]:
        mode = connection.exec_driver_sql("PRAGMA journal_mode").scalar()
        is_chosen = is_unprepared(connection.dialect)  # the application decides the mode
        if mode != "wal" and not is_chosen and not is_in_memory(connection.engine):
            yield warning(
                f"the journal mode is {mode}, so readers and writers block each other",
                "use a local file with the default VFS, and do not set PRAGMA journal_mode",
            )
