"""Notes the relationships that an invariant makes part of an aggregate, perhaps unintentionally."""

from collections.abc import Iterable, Iterator
from typing import Any

from sqlalchemy.orm import Mapper

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.diagnosis import Note
from pragmatic_ddd.domain.invariants import invariants_of
from pragmatic_ddd_sqlalchemy.session.structure.children import (
    CHILD,
    Relationship,
    declared_relationships,
    holds_children,
    registry_mappers,
)
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import declared_target

_logger = get_logger(__name__)


def implicit_child_notes(roots: Iterable[Mapper[Any]]) -> Iterator[Note]:
    """Name each relationship to children that has no delete cascade and no explicit choice."""
    named: set[Relationship] = set()  # a subclass inherits invariants and relationships
    for root in roots:
        cls: type = root.class_
        # Reading the relationships would configure the mappers, perhaps before all are imported.
        is_configured = all(mapper.configured for mapper in registry_mappers(root))
        if not invariants_of(cls) or not is_configured:
            continue
        implicit = [
            relationship
            for relationship in _child_relationships(root)
            if not (relationship.cascade.delete or CHILD in relationship.info)
            and relationship not in named
        ]
        named.update(implicit)
        if implicit:
            yield Note(
                f"{cls.__name__} has an invariant, so its aggregate includes these "
                f"relationships without a delete cascade: {', '.join(map(str, implicit))}; "
                "its commits can load all their rows, and concurrent inserts conflict",
                f'pass info={{"{CHILD}": False}} to each relationship that no invariant reads, '
                f'and info={{"{CHILD}": True}} to the others',
            )


def _child_relationships(root: Mapper[Any]) -> list[Relationship]:
    """Return the relationships to a root's children, at any depth."""
    found: dict[Relationship, None] = {}
    pending = list(root.self_and_descendants)
    while pending:
        for relationship in filter(holds_children, pending.pop(0).relationships):
            if relationship not in found:
                found[relationship] = None
                pending += relationship.mapper.self_and_descendants
    return list(found)


def configure_for_notes(roots: Iterable[Mapper[Any]]) -> None:
    """Have SQLAlchemy add the backrefs and find each relationship's direction, if it can.

    A failure breaks the mapping permanently, so only a process that then exits may call it.
    """
    for root in roots:
        cls: type = root.class_
        relationships = [
            relationship
            for mapper in registry_mappers(root)
            if not mapper.configured
            for relationship in declared_relationships(mapper)
        ]
        if not all(map(declared_target, relationships)):
            continue
        try:
            root.registry.configure(cascade=True)
        except Exception:  # a listener can raise anything, and a note must not fail the checks
            _logger.debug("cannot configure the mapper of %s", cls.__name__, exc_info=True)
