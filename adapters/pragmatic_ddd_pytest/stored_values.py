"""The ``check_stored`` option: finds the fields that would be loaded with another value.

The aggregates are read back between the last flush and the ``COMMIT``, on the session's connection.
The objects still have their values then, and SQLAlchemy has expired those that it does not know.
Differences are collected and reported later, because the application could catch an exception.
"""

import contextlib
import math
import re
from collections.abc import Hashable, Iterator
from decimal import Decimal

import attrs
import sqlalchemy as sa
from sqlalchemy.orm import ORMExecuteState, Session, SessionTransaction, undefer
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.transient import UnmappedField, is_unmapped
from pragmatic_ddd_pytest.joining import listening_to_sessions
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.session.in_place.fingerprints import Comparison, compare, fingerprint
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import HANDLES_EVENTS
from pragmatic_ddd_sqlalchemy.session.structure.children import parent_links
from pragmatic_ddd_sqlalchemy.session.structure.composites import is_modified
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import installed_attributes
from pragmatic_ddd_sqlalchemy.session.tracking.session import OutboxSession

_CHECK_STORED = "pragmatic_ddd.check_stored"  # a key in Column.info
_COLUMN_FIX = (
    "assign a value that the column can hold, or change the column's type; if the difference is "
    f'intended, give the column info={{"{_CHECK_STORED}": False}}'
)
_FLOAT_TOLERANCE = 1e-5  # MySQL returns six digits of a single-precision column
_NEED_NO_COLUMN = ("id", "version")  # a primary key can have other names, and a version is optional
_MISSING = object()


@attrs.define
class _Writes:
    """What one transaction has written.

    Attributes:
        flushed: The objects by their ``id()``. This keeps them in the identity map, which is weak.
        table_names: The tables that statements may have changed without updating the objects.
    """

    flushed: dict[int, object] = attrs.field(factory=dict)
    table_names: set[str] = attrs.field(factory=set)


@attrs.define(eq=False)
class StoredValueCheck:
    """Compares the aggregates of each commit with those that a new session would load."""

    _problems: list[str] = attrs.field(factory=list, init=False)

    @contextlib.contextmanager
    def checking(self) -> Iterator[None]:
        """Check the transactions that begin in a block, and call ``report`` at its end."""
        __tracebackhide__ = True
        with listening_to_sessions(
            {
                "after_transaction_create": self._begin,
                "after_flush": self._note_flush,
                "do_orm_execute": self._note_statement,
                "after_transaction_end": self._end,
            }
        ):
            yield
        self.report()

    def report(self) -> None:
        """Raise ``AssertionError`` with the differences that were found since the last call."""
        __tracebackhide__ = True
        message = "\n".join(dict.fromkeys(self._problems))
        self._problems.clear()
        if message:
            raise AssertionError(message)

    def _begin(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None and isinstance(session, OutboxSession):
            self._writes_of(session)
            # On the instance, so that it runs after the outbox's listener has flushed.
            add_listener(session, "before_commit", self._check_commit)

    def _note_flush(self, session: Session, _context: object) -> None:
        for instance in (*session.new, *filter(is_modified, session.dirty)):
            self._writes_of(session).flushed[id(instance)] = instance

    def _note_statement(self, execution: ORMExecuteState) -> None:
        statement = execution.statement
        if isinstance(statement, sa.Update | sa.Insert):  # an INSERT can update on a conflict
            self._writes_of(execution.session).table_names.add(statement.table.description.lower())
        elif isinstance(statement, sa.TextClause):
            words = set(re.findall(r"\w+", re.sub(r"for\s+update", "", statement.text.lower())))
            if "update" in words:  # the name of its table is one of the other words
                self._writes_of(execution.session).table_names |= words

    def _end(self, session: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            session.info.pop(self, None)

    def _writes_of(self, session: Session) -> _Writes:
        writes: _Writes = session.info.setdefault(self, _Writes())
        return writes

    def _check_commit(self, session: Session) -> None:
        # This also fires when a savepoint is released, and in a session that outlives the test.
        if session.in_nested_transaction() or self not in session.info:
            return
        writes = session.info.pop(self)
        for instance in session.identity_map.values():
            state = instance_state(instance)
            is_in_aggregate = isinstance(instance, AggregateRoot) or parent_links(state.mapper)
            if not is_in_aggregate or state.modified:  # its values are not flushed yet
                continue
            try:
                self._problems += _differences(session, instance, writes)
            except sa.exc.DBAPIError:
                raise  # the transaction has failed, which is not a fault of the mapping
            except Exception as error:  # noqa: BLE001  # loading runs the code of the column types
                name = type(instance).__qualname__
                self._problems.append(f"{name} cannot be loaded ({_id_of(instance)}): {error!r}")


def _differences(session: Session, instance: object, writes: _Writes) -> Iterator[str]:
    """Describe each field of a root or a child that would be loaded with another value."""
    state = instance_state(instance)
    # A session that routes its statements would send a plain read to a replica.
    write = {"mapper": state.mapper, "clause": sa.update(state.mapper)}
    connection = session.connection(bind_arguments=write)
    info = {HANDLES_EVENTS: True}
    with Session(connection, join_transaction_mode="rollback_only", info=info) as reader:
        loaded = reader.get(state.class_, state.identity, options=[undefer("*")])
        if loaded is None:
            return
        fixes = _fields_with_fixes(instance)
        differing = [
            name
            for name in fixes
            if not _is_same(state.dict[name], getattr(loaded, name, _MISSING))
        ]
        columns = [name for name in differing if name in state.mapper.column_attrs]
        if columns and _may_be_stale(instance, columns, writes):
            return
        for name in differing:
            outcome = "would be missing after loading"
            if hasattr(loaded, name):
                outcome = f"would be loaded as {getattr(loaded, name)!r}"
            yield (
                f"{type(instance).__qualname__}.{name} is {state.dict[name]!r}, but {outcome} "
                f"({_id_of(instance)}): {fixes[name]}"
            )


def _fields_with_fixes(instance: object) -> dict[str, str]:
    """Return the attributes to compare, each with the advice for a difference."""
    state = instance_state(instance)
    fixes = {}
    cls: type = type(instance)
    exempt = installed_attributes(cls).union(_NEED_NO_COLUMN)
    for name in state.dict:
        if name in state.mapper.column_attrs:
            column = state.mapper.column_attrs[name].columns[0]
            if isinstance(column, sa.Column) and column.info.get(_CHECK_STORED, True):
                fixes[name] = _COLUMN_FIX
        elif name not in exempt and is_unmapped(cls, name):
            fixes[name] = UnmappedField(cls, name).fix
    return fixes


def _may_be_stale(instance: object, differing_columns: list[str], writes: _Writes) -> bool:
    """Return whether a statement or another transaction may have caused the differences."""
    state = instance_state(instance)
    if any(table.description.lower() in writes.table_names for table in state.mapper.tables):
        return True
    if id(instance) in writes.flushed:
        return False
    if state.mapper.version_id_col is None:
        return True
    # An assignment is flushed, so only a change in place can have been lost. If an immutable value
    # differs, such as the version, another transaction has written the row.
    return any(isinstance(state.dict[name], Hashable) for name in differing_columns)


def _is_same(value: object, loaded: object) -> bool:
    if loaded is _MISSING:
        return False
    if isinstance(value, float) and isinstance(loaded, float) and not math.isnan(value):
        return math.isclose(value, loaded, rel_tol=_FLOAT_TOLERANCE)
    if isinstance(value, float) and isinstance(loaded, Decimal):
        return math.isclose(value, loaded)
    with contextlib.suppress(TypeError, ValueError):  # comparing arrays gives no truth value
        if value == loaded:
            return True
    return compare(value, fingerprint(loaded)) is not Comparison.CHANGED  # it may lack __eq__


def _id_of(instance: object) -> str:
    key = instance_state(instance).identity or ()
    return f"id {key[0] if len(key) == 1 else key!r}"
