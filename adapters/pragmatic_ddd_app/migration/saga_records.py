"""Records the sagas that earlier formats have forgotten, which would otherwise count as running.

Those formats purged the record of a completed saga, and took a row without one as completed.
"""

import contextlib

import sqlalchemy as sa
from sqlalchemy.orm import class_mapper

from pragmatic_ddd.domain import Saga
from pragmatic_ddd.domain.saga import saga_id
from pragmatic_ddd.errors import SagaCorrelationError
from pragmatic_ddd_sqlalchemy.statements.table_access import has_tables
from pragmatic_ddd_sqlalchemy.timers.saga_instances import state_table_of
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows

_PAGE_SIZE = 500


def record_page(
    timers: TimerRows, saga: type[Saga], after: object, connection: sa.Connection
) -> object:
    """Record the next rows of a saga's table. Return the last id, or ``None`` at the end."""
    # The same release may add the saga, and create its table later.
    if after is None and not has_tables([state_table_of(saga)], connection):
        return None
    id_column = class_mapper(saga).all_orm_descriptors["id"]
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
