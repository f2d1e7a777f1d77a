"""Base classes that turn their subclasses into attrs classes without a decorator.

The attrs options that an entity needs (no slots, no value equality, keyword-only) are easy to get
wrong, so the base class sets them.

SQLAlchemy declarative classes already have a constructor and are left unchanged. They are detected
by an attribute name, without importing SQLAlchemy.
"""

from typing import dataclass_transform

import attrs


@dataclass_transform(kw_only_default=True, eq_default=False, field_specifiers=(attrs.field,))
class MutableModel:
    """Turns subclasses into keyword-only attrs classes.

    No slots, because an ORM adds attributes to instances; no generated ``__eq__``, because
    identity decides whether two entities are equal.
    """

    def __init_subclass__(cls) -> None:
        is_declarative = _is_declarative(cls)
        # Check this first: SQLAlchemy wraps the constructor when it maps the class.
        if is_declarative and not _is_declarative(_constructor_owner(cls)):
            raise TypeError(
                f"{cls.__name__}: put the declarative base first, as in "
                f"class {cls.__name__}(Base, AggregateRoot), so that its constructor is used"
            )
        super().__init_subclass__()
        if not is_declarative:
            attrs.define(slots=False, eq=False, kw_only=True)(cls)


@dataclass_transform(kw_only_default=True, frozen_default=True, field_specifiers=(attrs.field,))
class FrozenModel:
    """Turns subclasses into immutable, keyword-only attrs classes."""

    def __init_subclass__(cls) -> None:
        super().__init_subclass__()
        attrs.frozen(slots=False, kw_only=True)(cls)


def _constructor_owner(cls: type) -> type:
    """Return the class that defines the constructor of ``cls``."""
    return next(owner for owner in cls.__mro__ if "__init__" in vars(owner))


def _is_declarative(cls: type) -> bool:
    """Return whether a SQLAlchemy declarative base provides the fields and constructor."""
    return hasattr(cls, "_sa_registry")
