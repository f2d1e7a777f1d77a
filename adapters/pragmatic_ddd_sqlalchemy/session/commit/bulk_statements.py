"""Rejects the ORM's bulk statements that could break an invariant, in sessions with an outbox.

They bypass the objects, so no commit could check their result. Deleting whole roots is allowed.
"""

import functools
from collections.abc import Callable, Iterable
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, Session, object_mapper

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.instrumentation.bulk_statements import (
    SKIP_INVARIANTS,
    BulkStatement,
    intercept,
)
from pragmatic_ddd_sqlalchemy.instrumentation.methods import wrap_method
from pragmatic_ddd_sqlalchemy.session.structure.children import is_under_invariants

_HasOutbox = Callable[[Session], bool]


@functools.cache
def guard_invariants(has_outbox: _HasOutbox) -> None:
    """Check the bulk statements and methods of every session for which ``has_outbox`` is true."""
    for kind in ("insert", "update", "delete", "orm_from_statement"):
        intercept(kind, functools.partial(_check_statement, has_outbox))
    for name in ("bulk_insert_mappings", "bulk_update_mappings"):
        wrap_method(Session, name, functools.partial(_check_mappings, has_outbox))
    wrap_method(Session, "bulk_save_objects", functools.partial(_check_objects, has_outbox))


def _check_statement(has_outbox: _HasOutbox, bulk: BulkStatement) -> None:
    statement = getattr(bulk.statement, "element", bulk.statement)  # of a from_statement
    deletes_roots = statement.is_delete and issubclass(bulk.mapper.class_, AggregateRoot)
    if not (deletes_roots or bulk.option(SKIP_INVARIANTS)):
        _check(has_outbox, bulk.session, bulk.mapper.self_and_descendants)


def _check_mappings(
    has_outbox: _HasOutbox,
    proceed: Callable[..., None],
    session: Session,
    mapper: object,
    *arguments: object,
    **options: object,
) -> None:
    entity = sa.inspect(mapper, raiseerr=False)
    if isinstance(entity, Mapper):
        _check(has_outbox, session, entity.self_and_descendants)
    proceed(session, mapper, *arguments, **options)


def _check_objects(
    has_outbox: _HasOutbox,
    proceed: Callable[..., None],
    session: Session,
    objects: Iterable[object],
    *arguments: object,
    **options: object,
) -> None:
    saved = list(objects)
    _check(has_outbox, session, {object_mapper(instance) for instance in saved})
    proceed(session, saved, *arguments, **options)


def _check(has_outbox: _HasOutbox, session: Session, mappers: Iterable[Mapper[Any]]) -> None:
    for mapper in mappers:
        mapper.registry.configure(cascade=True)  # or a root's children are not known yet
        cls: type = mapper.class_
        if is_under_invariants(cls) and has_outbox(session):
            raise UnitOfWorkError(
                f"a bulk write of {cls.__name__} would bypass the invariants of its aggregate: "
                "load the aggregates and change them, or execute a statement with "
                f".execution_options({SKIP_INVARIANTS}=True) if it keeps them valid"
            )
