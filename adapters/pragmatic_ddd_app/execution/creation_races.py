"""Recognizes a command that has lost the race to create an aggregate."""

import functools
from collections.abc import Callable
from typing import Any

import attrs
from sqlalchemy.exc import SQLAlchemyError
from sqlalchemy.orm import Session, class_mapper

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.errors import RefusedByDatabaseError, is_unique_violation
from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener
from pragmatic_ddd_sqlalchemy.instrumentation.methods import override_methods


@attrs.define(eq=False)
class CreationRace:
    """The look-ups by id that found nothing in one attempt, and what it failed to insert."""

    _session: Session
    _misses: list[functools.partial[object]] = attrs.field(factory=list, init=False)
    _not_inserted: list[object] = attrs.field(factory=list, init=False)

    def watch(self) -> Callable[[], None]:
        """Record the session's look-ups, until the returned function is called."""
        get = functools.partial(self._get, self._session.get)
        return override_methods(self._session, {"get": get})

    def is_lost(self, error: Exception) -> bool:
        """Return whether a rival has inserted an id that this attempt missed and then added."""
        if not (isinstance(error, RefusedByDatabaseError) and is_unique_violation(error.__cause__)):
            return False
        added = {self._session.identity_key(instance=instance) for instance in self._not_inserted}
        contested = [look_up for look_up in self._misses if _identity_key(look_up) in added]
        # The duplicate may be another unique key, or a row that the session's filters hide.
        try:
            with self._session:
                return any(look_up() is not None for look_up in contested)
        except SQLAlchemyError:  # the caller raises the duplicate key, which says more
            return False

    def _get(
        self, get: Callable[..., object], /, entity: object, *rest: object, **options: object
    ) -> object:
        found = get(entity, *rest, **options)
        if found is None and isinstance(entity, type) and issubclass(entity, AggregateRoot):
            if not self._misses:  # most commands never pay for the listener
                add_listener(self._session, "pending_to_transient", self._note_not_inserted)
            self._misses.append(functools.partial(get, entity, *rest, **options))
        return found

    def _note_not_inserted(self, _: Session, instance: object) -> None:
        if isinstance(instance, AggregateRoot):
            self._not_inserted.append(instance)


def _identity_key(look_up: functools.partial[object]) -> object:
    entity, *rest = look_up.args
    ident: Any = rest[0] if rest else look_up.keywords.get("ident")  # a value, tuple or dict
    if isinstance(ident, dict):
        mapper = class_mapper(entity)
        ident = [ident.get(mapper.get_property_by_column(part).key) for part in mapper.primary_key]
    return Session.identity_key(entity, ident)
