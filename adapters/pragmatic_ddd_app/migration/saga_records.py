"""Records the sagas that earlier formats have forgotten, which would otherwise count as running.

Those formats purged the record of a completed saga, and took a row without one as completed.
"""

import contextlib
import shlex
from collections.abc import Collection, Iterable
from typing import cast

import sqlalchemy as sa
from sqlalchemy.orm import InstrumentedAttribute, class_mapper

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.domain import Saga
from pragmatic_ddd.domain.saga import saga_id
from pragmatic_ddd.errors import ConfigurationError, SagaCorrelationError
from pragmatic_ddd_app.registry.group_check import stored_pairs
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_sqlalchemy.operations.doctor.server_checks import row_security_problems
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import roots_in
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.timers.saga_instances import state_table_of
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_logger = get_logger(__name__)

_PAGE_SIZE = 500


def known_sagas(subscriptions: Subscriptions, connection: sa.Connection) -> list[type[Saga]]:
    """Return the declared sagas, and the mapped ones that other workers of the group run."""
    declared = [found.saga.saga for found in subscriptions.declared if found.saga]
    registered = _registered_names(subscriptions, connection)
    mapped = [
        root.class_
        for root in roots_in(subscriptions.durable.tables.sagas.metadata)
        if issubclass(root.class_, Saga) and root.class_.aggregate_name in registered
    ]
    return list(dict.fromkeys([*declared, *mapped]))


def check_sagas_are_known(
    sagas: Collection[type[Saga]], subscriptions: Subscriptions, connection: sa.Connection
) -> None:
    """Raise ``ConfigurationError`` for a saga that is left out, which no later run would record."""
    timers = subscriptions.durable.timers
    records = timers.tables.sagas
    if not has_tables([records], connection):
        return
    tables = {(table.schema, table.description) for table in map(state_table_of, sagas)}
    unknown = _registered_names(subscriptions, connection)
    unknown -= {saga.aggregate_name for saga in sagas}
    problems = []
    for name in sorted(unknown.intersection(timers.sagas.names(connection, timers.outbox))):
        query = sa.select(records.c.state_schema, records.c.state_table).filter_by(
            outbox=timers.outbox, saga_type=name
        )
        schema, table = connection.execute(query.limit(1)).one()
        # Otherwise, this release renames the saga, or has renamed or dropped its table.
        if (schema, table) not in tables and sa.inspect(connection).has_table(table, schema):
            remove = shlex.join(["subscribers", "remove", name])
            problems.append(
                f"saga {name} has run in this service, but this application does not declare it, "
                "so its completed instances could run again: migrate with all the service's "
                f"routers. If you have removed the saga, first run `pragmatic-ddd {remove}` "
                "with the previous release, or with this one after the Alembic revision. Nothing "
                "was changed"
            )
    if problems:
        raise ConfigurationError(problems)


def check_rows_are_visible(sagas: Iterable[type[Saga]], connection: sa.Connection) -> None:
    """Raise ``ConfigurationError`` if row-level security could hide a saga from the migration."""
    problems = [
        f"{hidden.problem}, so completed instances of saga {saga.aggregate_name} could run again: "
        "migrate as a user with BYPASSRLS, or as the table's owner without FORCE ROW LEVEL SECURITY"
        for saga in sagas
        for hidden in row_security_problems(state_table_of(saga), connection)
    ]
    if problems:
        raise ConfigurationError(problems)


def record_page(
    timers: TimerRows, saga: type[Saga], after: object, connection: sa.Connection
) -> object:
    """Record the next rows of a saga's table. Return the last id, or ``None`` at the end."""
    if after is None and not has_tables([state_table_of(saga)], connection):
        # Otherwise, this release adds the saga, and creates its table later.
        if saga.aggregate_name in timers.sagas.names(connection, timers.outbox):
            _logger.warning(
                "saga %s has run, but its table %s is missing: if each tenant's schema has one, "
                "record its completed instances before you start the service; see UPGRADING.md",
                saga.aggregate_name,
                state_table_of(saga).fullname,
            )
        return None
    id_column = cast("InstrumentedAttribute[object]", class_mapper(saga).all_orm_descriptors["id"])
    query = sa.select(id_column).order_by(id_column).limit(_PAGE_SIZE)
    if after is not None:
        query = query.where(id_column > after)
    ids = connection.scalars(query).all()
    keys = []
    for identity in ids:
        with contextlib.suppress(SagaCorrelationError):  # no event can have this key
            keys.append(str(saga_id(saga, identity)))
    # The same release may rename the saga, whose running instances then have their former name.
    started = timers.sagas.started_names(connection, timers.outbox, saga, keys)
    forgotten = [key for key in keys if key not in started]
    now = timers.database_time(connection)
    timers.sagas.add_completed(connection, timers.outbox, saga, forgotten, now)
    return ids[-1] if len(ids) == _PAGE_SIZE else None


def _registered_names(subscriptions: Subscriptions, connection: sa.Connection) -> set[str]:
    durable = subscriptions.durable
    pairs = stored_pairs(durable.tables.subscriptions, connection).get(durable.group, ())
    return {subscriber for subscriber, _ in pairs}
