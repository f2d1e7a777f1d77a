"""Loads a root or a parent for the library's own use, even if a global filter hides its row.

A filter such as that for soft deletion decides what the application's queries find. A hidden
aggregate still needs its version and its invariants when one of its children changes.
"""

from collections.abc import Sequence
from typing import Any

import sqlalchemy as sa
from sqlalchemy.orm import Session, class_mapper
from sqlalchemy.orm.interfaces import ORMOption


def get_even_if_hidden[T](
    session: Session,
    cls: type[T],
    key: Sequence[Any],
    token: object = None,
    options: Sequence[ORMOption] = (),
) -> T | None:
    """Like ``Session.get``. Filters still apply to the object's children."""
    found = session.get(cls, tuple(key), identity_token=token, options=options)
    if found is not None or not session.dispatch.do_orm_execute:
        return found
    mapper = class_mapper(cls)
    if mapper.identity_key_from_primary_key(tuple(key), token) in session.identity_map:
        return None  # the transaction has removed it
    matches = [part == value for part, value in zip(mapper.primary_key, key, strict=True)]
    row = sa.select(mapper.persist_selectable).where(*matches)
    arguments: dict[str, Any] = {"mapper": mapper, "clause": sa.update(mapper)}
    if token is not None:
        arguments["shard_id"] = token
    connection = session.connection(bind_arguments=arguments)
    if connection.execute(row).first() is None:
        return None
    # No loader criteria are added to a given statement.
    return session.scalars(
        sa.select(cls).from_statement(row),
        execution_options={"identity_token": token},
        bind_arguments={"bind": connection},
    ).first()
