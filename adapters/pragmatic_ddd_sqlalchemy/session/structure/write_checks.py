"""Installs the checks for the values of a root or a child that its mapping would lose."""

from typing import Any
from weakref import WeakSet

from sqlalchemy.orm import Mapper

from pragmatic_ddd_sqlalchemy.session.structure.entity_sets import check_new_members
from pragmatic_ddd_sqlalchemy.session.structure.lossy_columns import check_written_columns
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import check_written_attributes

_checked: WeakSet[Mapper[Any]] = WeakSet()


def reject_lossy_writes(mapper: Mapper[Any]) -> None:
    """Check the instances of a class from now on. Idempotent.

    Each check adds a listener only to a class that could fail it.
    """
    if mapper not in _checked:
        _checked.add(mapper)
        check_written_attributes(mapper)
        check_written_columns(mapper)
        check_new_members(mapper)
