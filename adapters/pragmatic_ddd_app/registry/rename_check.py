"""Keeps a subscriber or a saga from starting under a new name while its work has the old one.

It would handle an aggregate's later events, and never the earlier ones. The code does not say that
a name is a former one, so a new subscriber is compared with the undeclared ones of its group that
take one of its events. ``durable.served-elsewhere`` says that such a subscriber is another one.

Only a new name is checked. A registered one always starts, so neither a rolling deploy nor a
restart is rejected. A name that was removed is not new either, because a rollback brings it back.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, Severity
from pragmatic_ddd_app.registry.group_check import Pair
from pragmatic_ddd_sqlalchemy.deliveries.removals import Removals
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.operations.doctor.stored_work import count_running_instances
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows


@attrs.frozen(kw_only=True)
class RenameCheck:
    """Compares an application's subscribers with those that its group has registered.

    Attributes:
        timers: The tables, and the saga instances of the outbox.
        group: The application's group.
        declared: Its subscriptions.
        served_elsewhere: The subscribers that the user has declared to be different ones.
    """

    timers: TimerRows
    group: str
    declared: Collection[Pair]
    served_elsewhere: Collection[str]

    def problems(self, connection: sa.Connection, stored: Collection[Pair]) -> Iterator[Problem]:
        """Yield a problem for each subscriber that a new one may replace."""
        declared = _events_by_subscriber(self.declared)
        registered = _events_by_subscriber(stored)
        new_names = declared.keys() - registered.keys()
        undeclared = registered.keys() - declared.keys() - set(self.served_elsewhere)
        if not (new_names and undeclared):
            return
        new_names -= Removals(self.timers.tables, self.group).recent(connection)
        for old in sorted(undeclared):
            shared = {name: declared[name] & registered[old] for name in sorted(new_names)}
            if any(shared.values()):
                new = max(shared, key=lambda name: len(shared[name]))  # called at once
                yield self._problem(old, new, min(shared[new]), self._work_of(connection, old))

    def _work_of(self, connection: sa.Connection, name: str) -> str | None:
        """Describe what a subscriber would leave behind, if anything."""
        tables = self.timers.tables
        # A writer may lack this grant. If it registered the name, the workers would not check it.
        if if_readable(tables.deliveries, connection) is None:
            return "may have unfinished events"
        query = SubscriberSql(tables, self.group, name).select(UNFINISHED, tables.deliveries.c.id)
        if connection.execute(query.limit(1)).first():
            return "has unfinished events"
        may_count = if_readable(tables.sagas, connection) is not None
        if may_count and count_running_instances(connection, self.timers, name):
            return "has running instances"
        return None

    def _problem(self, old: str, new: str, event_type: str, work: str | None) -> Problem:
        problem = (
            f"subscriber {new!r} is new, and takes {event_type} like {old!r} of group "
            f"{self.group!r}, which this code does not declare"
        )
        rename = shlex.join(["subscribers", "rename", old, new])
        remove = shlex.join(["subscribers", "remove", old])
        fix = (
            f"if it was renamed, stop the service and run `pragmatic-ddd {rename}`. If another "
            f"worker runs {old!r}, or this deploy removes it, add {old} to "
            "durable.served-elsewhere, which keeps its events. If it was removed earlier, drop "
            f"its events with `pragmatic-ddd {remove}`"
        )
        if work is not None:
            return Problem(f"{problem}, and which {work}", fix)
        # The running release can store an event for it between `doctor` and the start.
        problem += ", so the start fails whenever that subscriber has an unfinished event"
        return Problem(problem, fix, Severity.WARNING, deploy_severity=Severity.ERROR)


def _events_by_subscriber(pairs: Iterable[Pair]) -> dict[str, set[str]]:
    events: dict[str, set[str]] = {}
    for subscriber, event_type in pairs:
        events.setdefault(subscriber, set()).add(event_type)
    return events
