"""Tells jobs from domain events, which share their tables."""

from collections.abc import Iterable
from typing import Self

import attrs

from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE
from pragmatic_ddd_sqlalchemy.operations.filters import is_stored_as_job


@attrs.frozen
class DeclaredNames:
    """The names and aliases that an application declares. All are empty without one."""

    jobs: set[str] = attrs.Factory(set)
    events: set[str] = attrs.Factory(set)
    aliases: dict[str, tuple[str, ...]] = attrs.Factory(dict)

    @classmethod
    def of(cls, event_classes: Iterable[type[DomainEvent]]) -> Self:
        """Divide the names into those of jobs and those of domain events."""
        declared = cls()
        for event_class in event_classes:
            names = declared.jobs if issubclass(event_class, Job) else declared.events
            names.update([event_class.event_type, *event_class.event_aliases])
            declared.aliases[event_class.event_type] = tuple(event_class.event_aliases)
        return declared

    def is_job(self, event_type: str, aggregate_type: str, aggregate_id: str) -> bool:
        """Return whether a message is stored as a job, or is the tick of a cron job."""
        if event_type in self.events:
            return False
        is_cron_job = aggregate_type == TICK_AGGREGATE_TYPE and event_type in self.jobs
        return is_cron_job or is_stored_as_job(event_type, aggregate_type, aggregate_id)
