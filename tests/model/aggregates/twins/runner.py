"""Runs a program on the twins or on the aggregates, each time from the same rows."""

import contextlib
import functools
import warnings

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import Session

from tests.model.aggregates.twins.styles import mapped_classes
from tests.model.aggregates.twins.tables import define_tables, read_rows, reset_rows


@attrs.define
class Outcome:
    results: list = attrs.Factory(list)
    listener_calls: list[str] = attrs.Factory(list)
    rows: dict = attrs.Factory(dict)
    error: Exception | None = None


class Runner:
    """The library never sees ``plain_engine``."""

    def __init__(self, plain_engine, service):
        self._engine = plain_engine
        self._service = service
        metadata = sa.MetaData()
        self._tables = {
            is_passive: define_tables(metadata, has_passive_deletes=is_passive)
            for is_passive in (False, True)
        }
        metadata.create_all(plain_engine)
        service.metadata.create_all(plain_engine)

    def run(self, program, *, as_aggregates, in_plain_session=False):
        tables = self._tables[program.style.has_passive_deletes]
        classes = mapped_classes(program.style, as_aggregates=as_aggregates)
        execute = self._service.execute if as_aggregates else self._execute_on_twins
        if in_plain_session:
            execute = self._execute_in_plain_session
        outcome = Outcome()
        is_joined = program.style.inheritance == "joined"
        reset_rows(self._engine, tables, is_joined=is_joined)
        try:
            # A program can be right although SQLAlchemy warns, as it does for a half-built line.
            with warnings.catch_warnings(action="ignore", category=sa.exc.SAWarning):
                execute(functools.partial(_run_statements, program, classes, outcome))
        except Exception as error:  # noqa: BLE001  # the verdict reports it
            outcome.error = error
        outcome.rows = read_rows(self._engine, tables, is_joined=is_joined)
        return outcome

    def _execute_on_twins(self, body):
        with Session(self._engine) as session, session.begin():
            self._run_without_unit(body, session)

    def _execute_in_plain_session(self, body):
        self._service.session(lambda _, session: self._run_without_unit(body, session))

    def _run_without_unit(self, body, session):
        work = _TwinWork(session, loads_children=self._service.is_async)
        body(work, session)
        for root in work.removed:  # exception 1
            session.delete(root)


@attrs.frozen
class _TwinWork:
    """What the methods of a unit of work mean in a plain session."""

    session: Session
    loads_children: bool
    removed: list = attrs.Factory(list)

    def get(self, root_class, root_id):
        root = self.session.get_one(root_class, root_id)
        # The async ``get`` loads the children, which decides whether a later access autoflushes.
        if self.loads_children:
            for line in getattr(root, "lines", ()):
                list(line.options)
        return root

    def add(self, root):
        self.session.add(root)

    def remove(self, root):
        self.removed.append(root)


def _run_statements(program, classes, outcome, work, session):
    session.info["listener_calls"] = outcome.listener_calls
    # Without these references, the garbage collector would decide which ``get`` runs a query.
    instances = []
    for event in ("loaded_as_persistent", "transient_to_pending"):
        sa.event.listen(session, event, lambda _, instance: instances.append(instance))
    names = {
        "sa": sa,
        "work": work,
        "session": session,
        "see": outcome.results.append,
        "ids": _ids,
        "line_of": _line_of,
        "pop": _pop,
        "savepoint": _savepoint,
    }
    exec("\n".join(program.statements), names | classes)


def _ids(instances):
    return sorted(instance.id for instance in instances if instance is not None)


def _line_of(order, line_id):
    return {line.id: line for line in order.lines}[line_id]


def _pop(order, line_id):
    line = _line_of(order, line_id)
    order.lines.remove(line)
    return line


@contextlib.contextmanager
def _savepoint(session, *, rolls_back):
    calls = session.info["listener_calls"]
    with session.begin_nested() as savepoint:
        call_count = len(calls)
        yield
        if rolls_back:
            savepoint.rollback()
            del calls[call_count:]  # their effects are rolled back too
