"""Attributes of a mapped class that have no column, and how to store them.

A class lists those that it omits on purpose in ``__transient__``. Unlike a field option, such a
name works with attrs, dataclasses, declarative classes and SQLModel, and needs no import.
"""

from types import MemberDescriptorType
from typing import NamedTuple
from weakref import WeakKeyDictionary

from pragmatic_ddd._orm import PROXY_PREFIX, STATE_PREFIX, is_mapped, mapped_columns
from pragmatic_ddd.domain.model import InstanceDefault

_mapping_fixes: WeakKeyDictionary[type, dict[str, str]] = WeakKeyDictionary()


class UnmappedField(NamedTuple):
    """An attribute whose value is lost when its object is loaded again."""

    owner: type
    name: str

    @property
    def problem(self) -> str:
        """What is wrong."""
        return f"{self.owner.__qualname__}.{self.name} is not mapped, so its value is not stored"

    @property
    def fix(self) -> str:
        """How to store the attribute, or to declare that it is not stored."""
        if fix := _mapping_fixes.get(self.owner, {}).get(self.name):
            return fix
        public_name = self.name.lstrip("_")
        mapping = "map it to a column, and add that in a migration"
        if public_name in mapped_columns(self.owner):
            mapping = f'map it, as in properties={{"{self.name}": table.c.{public_name}}}'
        return f'{mapping}; if it need not be stored, declare __transient__ = ("{self.name}",)'

    def set_fix(self, fix: str) -> None:
        """Replace the fix with one for the function that has mapped the class."""
        _mapping_fixes.setdefault(self.owner, {})[self.name] = fix

    def error(self) -> TypeError:
        """Return the error for an object that has a value in this attribute."""
        return TypeError(f"{self.problem}: {self.fix}")


def is_unmapped(cls: type, name: str) -> bool:
    """Return whether an attribute of a mapped class is neither mapped nor declared as transient."""
    if name.startswith(("__", STATE_PREFIX, PROXY_PREFIX)):
        return False
    # Mapped attributes are descriptors. Asking the mapper could configure it too early.
    declared = next((vars(owner)[name] for owner in cls.__mro__ if name in vars(owner)), None)
    is_default_or_slot = isinstance(declared, InstanceDefault | MemberDescriptorType)
    is_descriptor = hasattr(declared, "__get__") and not is_default_or_slot
    return not is_descriptor and name not in transient_names(cls)


def check_mapped(instance: object, **values: object) -> None:
    """Raise ``TypeError`` for a value, other than ``None``, that a mapped class cannot store."""
    cls = type(instance)
    if is_mapped(cls):
        for name, value in values.items():
            if value is not None and is_unmapped(cls, name):
                raise UnmappedField(cls, name).error()


def transient_names(cls: type) -> set[str]:
    """Return the names that a class and its bases list in ``__transient__``."""
    names: set[str] = set()
    for owner in cls.__mro__:
        declared = vars(owner).get("__transient__", ())
        if isinstance(declared, str):  # as for __slots__
            declared = (declared,)
        if isinstance(declared, tuple | list | set | frozenset):
            names.update(mangled(owner, str(name)) for name in declared)
    return names


def mangled(owner: type, name: str) -> str:
    """Return the attribute that ``self.__name`` means in a class's methods."""
    is_private = name.startswith("__") and not name.endswith("__")
    return f"_{owner.__name__.lstrip('_')}{name}" if is_private else name
