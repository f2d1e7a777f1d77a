"""Rejects the values of a saga that are not mapped. Each event loads the saga from its row."""

from pragmatic_ddd.domain.entity import AUDIT_ATTRIBUTES
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import (
    check_values,
    installed_attributes,
    rebuilt_attributes,
)


def check_saga_values(instance: object) -> None:
    """Raise ``TypeError`` for an unmapped attribute of a saga or a child, however it was assigned.

    The audit methods check their own attributes, and may leave some of them unmapped.
    """
    cls: type = type(instance)
    exempt = installed_attributes(cls).union(rebuilt_attributes(cls), AUDIT_ATTRIBUTES)
    check_values(instance, sorted(vars(instance).keys() - exempt))
