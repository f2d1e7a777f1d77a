"""Keeps the default values that mapping a class, or loading without its constructor, would lose."""

import copy
from collections.abc import Collection, Mapping
from typing import Any, Self

import attrs

from pragmatic_ddd_sqlalchemy.instrumentation.listeners import add_listener


@attrs.frozen
class Defaults:
    """The defaults of one entity class.

    Attributes:
        shadowed: The class attributes that a column replaces, such as ``is_deleted = False``.
        transient: The attrs default of each field that is not stored.
    """

    shadowed: Mapping[str, object]
    transient: Mapping[str, Any]

    @classmethod
    def of(cls, entity_class: type, mapped: Collection[str]) -> Self:
        """Read the defaults, before the class is mapped."""
        fields = attrs.fields_dict(entity_class)
        shadowed = {
            name: getattr(entity_class, name)
            for name in mapped
            if name not in fields and getattr(entity_class, name, None) is not None
        }
        transient = {
            name: field.default
            for name, field in fields.items()
            if name not in mapped and field.default is not attrs.NOTHING
        }
        return cls(shadowed, transient)

    def listen(self, entity_class: type) -> None:
        """Apply them to the instances of the mapped class."""
        if self.shadowed:
            add_listener(entity_class, "init", self._on_init)
        if self.transient:
            # A factory that takes self may load the children.
            add_listener(entity_class, "load", self._on_load, restore_load_context=True)

    def _on_init(self, entity: object, _args: object, _kwargs: object) -> None:
        for name, value in self.shadowed.items():
            setattr(entity, name, copy.copy(value))

    def _on_load(self, entity: object, _context: object) -> None:
        for name, default in self.transient.items():
            value = default
            if type(default) is attrs.Factory:
                value = default.factory(entity) if default.takes_self else default.factory()
            setattr(entity, name, value)
