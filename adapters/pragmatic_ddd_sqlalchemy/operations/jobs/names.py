"""Tells jobs from domain events, which share their tables."""

from collections.abc import Iterable
from typing import Self

import attrs

from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.domain.events import is_default_job_key
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE


@attrs.frozen
class DeclaredNames:
    """The names and aliases that an application declares. Both are empty without one."""

    jobs: set[str] = attrs.Factory(set)
    events: set[str] = attrs.Factory(set)

    @classmethod
    def of(cls, event_classes: Iterable[type[DomainEvent]]) -> Self:
        """Divide the names into those of jobs and those of domain events."""
        declared = cls()
        for event_class in event_classes:
            names = declared.jobs if issubclass(event_class, Job) else declared.events
            names.update([event_class.event_type, *event_class.event_aliases])
        return declared

    def is_job(self, event_type: str, aggregate_type: str, aggregate_id: str) -> bool:
        """Return whether a message is stored as a job, or is the tick of a cron job."""
        if aggregate_type == TICK_AGGREGATE_TYPE:  # so is that of a recurring domain event
            return event_type in self.jobs or is_default_job_key(aggregate_id)
        return aggregate_type == event_type and event_type not in self.events
