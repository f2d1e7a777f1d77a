"""Keeps a handler or a saga from starting under a new name while its work has the old one.

It would handle an aggregate's later events, and never the earlier ones. The code does not say that
a name is a former one, so a new subscription is compared with the undeclared subscriptions of its
group to the same event. ``durable.served-elsewhere`` says that their subscriber is another one.

Only a new subscription is checked. A registered one always starts, so neither a rolling deploy nor
a restart is rejected. One that was removed or merged is not new either, because a rollback brings
it back.
"""

import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping

import attrs
import sqlalchemy as sa

from pragmatic_ddd.application.diagnosis import Problem, Severity
from pragmatic_ddd_app.registry.group_check import Pair
from pragmatic_ddd_sqlalchemy.deliveries.removals import Removals
from pragmatic_ddd_sqlalchemy.deliveries.selection import UNFINISHED, SubscriberSql
from pragmatic_ddd_sqlalchemy.operations.doctor.stored_work import count_running_instances
from pragmatic_ddd_sqlalchemy.operations.moving.records import MoveRecords
from pragmatic_ddd_sqlalchemy.statements.table_access import if_readable
from pragmatic_ddd_sqlalchemy.timers.store import TimerRows


@attrs.frozen(kw_only=True)
class RenameCheck:
    """Compares an application's subscribers with those that its group has registered.

    Attributes:
        timers: The tables, and the saga instances of the outbox.
        group: The application's group.
        declared: Its subscriptions.
        event_names: For each name and alias of its events, all names of that event.
        served_elsewhere: The subscribers that the user has declared to be different ones.
    """

    timers: TimerRows
    group: str
    declared: Collection[Pair]
    event_names: Mapping[str, Collection[str]]
    served_elsewhere: Collection[str]

    def problems(self, connection: sa.Connection, stored: Collection[Pair]) -> Iterator[Problem]:
        """Yield a problem for each subscriber whose handler a new subscription may replace."""
        added = self._new_among(self.declared, stored)
        undeclared = _events_by_subscriber(set(stored).difference(self.declared))
        former_names = undeclared.keys() - set(self.served_elsewhere)
        if not (added and former_names):
            return
        removed = Removals(self.timers.tables, self.group).recent(connection)
        gained = _events_by_subscriber(self._new_among(added, removed))
        declared_names = {subscriber for subscriber, _ in self.declared}
        registered_names = {subscriber for subscriber, _ in stored}
        for old in sorted(former_names):
            shared = {
                name: events & undeclared[old]
                for name, events in sorted(gained.items())
                if events & undeclared[old] and not self._was_merged(connection, name, into=old)
            }
            if not shared:
                continue
            if old in declared_names:
                for event_type in sorted(set[str]().union(*shared.values())):
                    taker = min(name for name in shared if event_type in shared[name])
                    yield self._moved_handler(connection, old, taker, event_type)
            else:
                new = max(shared, key=lambda name: len(shared[name]))  # called at once
                is_merge = new in registered_names
                yield self._renamed(connection, old, new, min(shared[new]), is_merge=is_merge)

    def _new_among(self, pairs: Iterable[Pair], known: Collection[Pair]) -> list[Pair]:
        """Return the pairs that are unknown under every name of their event."""
        return [
            (subscriber, event_type)
            for subscriber, event_type in pairs
            if not any(
                (subscriber, name) in known
                for name in self.event_names.get(event_type, [event_type])
            )
        ]

    def _was_merged(self, connection: sa.Connection, name: str, *, into: str) -> bool:
        """Return whether a rollback brings a name back. No command could undo the merge first."""
        tables = self.timers.tables
        if if_readable(tables.timers, connection) is None:
            return False
        return MoveRecords(connection, tables).reserved(self.group).get(name) == (self.group, into)

    def _renamed(
        self, connection: sa.Connection, old: str, new: str, event_type: str, *, is_merge: bool
    ) -> Problem:
        change = "now takes" if is_merge else "is new, and takes"
        problem = (
            f"subscriber {new!r} {change} {event_type} like {old!r} of group {self.group!r}, "
            "which this code does not declare"
        )
        rename = shlex.join(["subscribers", "rename", old, new, *(["--merge"] if is_merge else [])])
        remove = shlex.join(["subscribers", "remove", old])
        fix = (
            f"if it was {'merged' if is_merge else 'renamed'}, stop the service and run "
            f"`pragmatic-ddd {rename}`. If another worker runs {old!r}, or this deploy removes it, "
            f"add {old} to durable.served-elsewhere, which keeps its events. If it was removed "
            f"earlier, drop its events with `pragmatic-ddd {remove}`"
        )
        work = self._unfinished(connection, old) or self._instances(connection, old)
        return _graded(problem, fix, work)

    def _moved_handler(
        self, connection: sa.Connection, old: str, new: str, event_type: str
    ) -> Problem:
        problem = (
            f"subscriber {new!r} now takes {event_type} like {old!r} of group {self.group!r}, "
            "whose handler for it this code does not declare"
        )
        remove = shlex.join(["subscribers", "remove", old, "--event-type", event_type])
        fix = (
            "if that handler has moved, stop the writers, let the previous release finish those "
            f"events, stop it, and run `pragmatic-ddd {remove}`. If it was removed earlier, drop "
            "its events with that command. If another worker runs it, or this deploy removes it, "
            f"add {old} to durable.served-elsewhere, which keeps its events"
        )
        is_of_event = self.timers.tables.deliveries.c.event_type == event_type
        return _graded(problem, fix, self._unfinished(connection, old, is_of_event))

    def _unfinished(
        self, connection: sa.Connection, name: str, *where: sa.ColumnElement[bool]
    ) -> str | None:
        tables = self.timers.tables
        # A writer may lack this grant. If it registered the name, the workers would not check it.
        if if_readable(tables.deliveries, connection) is None:
            return "may have unfinished events"
        query = SubscriberSql(tables, self.group, name).select(UNFINISHED, tables.deliveries.c.id)
        found = connection.execute(query.where(*where).limit(1)).first()
        return "has unfinished events" if found else None

    def _instances(self, connection: sa.Connection, name: str) -> str | None:
        may_count = if_readable(self.timers.tables.sagas, connection) is not None
        if may_count and count_running_instances(connection, self.timers, name):
            return "has running instances"
        return None


def _graded(problem: str, fix: str, work: str | None) -> Problem:
    """Return an error if work would be left behind, and otherwise one that only blocks a deploy."""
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
