"""Finds renamed aggregates, whose new events would not wait for those under the former name."""

from collections.abc import Iterator, Mapping
from typing import Any

from pragmatic_ddd import Saga
from pragmatic_ddd_app import Application
from pragmatic_ddd_orjson.contracts.checker import Break, Direction
from pragmatic_ddd_sqlalchemy.session.structure.unmapped_fields import roots_in


def aggregate_tables(app: Application[Any]) -> dict[str, str]:
    """Return the table of each aggregate, by its name. A saga is renamed with a command."""
    return {
        mapper.class_.aggregate_name: mapper.base_mapper.local_table.description
        for mapper in roots_in(app._wiring.metadata)  # noqa: SLF001
        if mapper.class_.aggregate_name and not issubclass(mapper.class_, Saga)
    }


def renamed_aggregates(locked: Mapping[str, str], current: Mapping[str, str]) -> Iterator[Break]:
    """Yield each locked name whose table now has another. A removed aggregate is not a break."""
    for old in sorted(locked.keys() - current.keys()):
        new_names = [name for name in current.keys() - locked if current[name] == locked[old]]
        if new_names:
            yield Break(
                old,
                Direction.STORED,
                f"the aggregate is now named {min(new_names)}, so its new events can overtake "
                "those that are waiting",
                f"keep name={old!r}; or run `events lock --forget {old}`, and before the deploy, "
                "stop the writers until the outbox is empty and the consumers have caught up",
            )
