"""Compares an application's event classes with a lock file, and updates the lock.

Accepting a break that does not exist fails, so that ``--forget`` or ``--consumers-ready`` cannot
stay in a script and hide a later one. Against a producer's file, a lost value is only a warning.
"""

import enum
import json
from collections.abc import Collection, Iterator

import attrs

from pragmatic_ddd.application.integration_event import IntegrationEvent
from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_orjson.contracts.compatibility import field_changes, mismatches
from pragmatic_ddd_orjson.contracts.field_rules import FieldRules
from pragmatic_ddd_orjson.contracts.lock_file import Contract, Lock, Revision, canonical
from pragmatic_ddd_orjson.contracts.losses import losses, renames, upcast_samples
from pragmatic_ddd_orjson.contracts.samples import samples_of
from pragmatic_ddd_orjson.serializer import OrjsonEventSerializer


class Direction(enum.StrEnum):
    """Which code cannot read which events."""

    STORED = "stored"  # this code, the events that older code wrote
    CONSUMERS = "consumers"  # the deployed code, the events that this code writes
    PRODUCER = "producer"  # this code, the events of another service


@attrs.frozen
class Break:
    """An incompatibility of one event name, and how to resolve it."""

    event: str
    direction: Direction
    problem: str
    fix: str


class ContractChecker:
    """Checks the classes of one serializer.

    Attributes:
        written: The current contracts, without integration events, which other services own.
        received: The names of the events that this code only reads. Only their producer can add a
            version, so the advice for them differs.
    """

    def __init__(self, serializer: OrjsonEventSerializer, received: Collection[str] = ()) -> None:
        self._serializer = serializer
        self.received = received
        self.written: Lock = {}
        self._readers: dict[str, Revision] = {}
        self._rules: dict[str, FieldRules] = {}
        for event_class in serializer.registry.event_types:
            revision = Revision(
                event_class.event_version, canonical(serializer.schema_of(event_class))
            )
            aliases = sorted(set(event_class.event_aliases) - {event_class.event_type})
            self._readers |= dict.fromkeys([event_class.event_type, *aliases], revision)
            rules = FieldRules(event_class, serializer.registry.codecs)
            self._rules |= dict.fromkeys([event_class.event_type, *aliases], rules)
            if not issubclass(event_class, IntegrationEvent):
                self.written[event_class.event_type] = Contract(aliases, [revision])

    def check(self, lock: Lock) -> list[Break]:
        """Return what this code breaks, in both directions."""
        breaks = [
            *self._stored_breaks(lock),
            *self._lost_values(lock),
            *self._rule_breaks(lock),
            *self._consumer_breaks(lock),
        ]
        return sorted(dict.fromkeys(breaks), key=lambda change: change.event)

    def consumed(self, lock: Lock) -> list[str]:
        """Return all names of the locked events that this code knows under any name."""
        owners = _owners(lock)
        known = {owner for name, owner in owners.items() if name in self._readers}
        return sorted(name for name, owner in owners.items() if owner in known)

    def absent_from(self, lock: Lock) -> list[str]:
        """Return the events of this code that the lock has under no name."""
        names = _owners(lock).keys()
        return sorted(
            event.event_type
            for event in self._serializer.registry.event_types
            if names.isdisjoint([event.event_type, *event.event_aliases])
        )

    def never_sent(self, lock: Lock) -> list[str]:
        """Return the fields of this code that another service's latest schemas do not have."""
        owners = _owners(lock)
        return [
            f"{fields.prefix}{field} of {name}"
            for name, reader in sorted(self._readers.items())
            if owners.get(name) == name and lock[name].revisions[-1].version == reader.version
            for fields in field_changes(lock[name].revisions[-1].schema, reader.schema).unwritten
            for field in fields.names
        ]

    def ahead_of_producer(self, lock: Lock) -> Iterator[str]:
        """Describe the versions of this code that another service has not defined yet."""
        owners = _owners(lock)
        for name, reader in sorted(self._readers.items()):
            if owners.get(name) != name:
                continue
            latest = lock[name].revisions[-1].version
            if reader.version > latest:
                yield (
                    f"{name}: the producer does not have version {reader.version} yet, only "
                    f"{latest}; it must declare the same fields for it, or values can be lost, "
                    "because this application will not upcast that version"
                )

    def lost_by_upcasters(self, lock: Lock) -> Iterator[str]:
        """Describe the values of another service's latest schemas that upcasting loses."""
        for name, problem, is_upcast in self._losses(lock, sorted(self._readers)):
            if is_upcast:
                yield f"{name}: {problem}"

    def stricter_than_producer(self, lock: Lock) -> Iterator[str]:
        """Describe the constraints of this code that another service's events may violate."""
        for name, contract in lock.items():
            if contract.rules is not None and name in self._rules:
                schema = contract.revisions[-1].schema
                for problem in self._rules[name].tightened(contract.rules, schema):
                    yield f"{name}: {problem}"

    def check_producer(self, lock: Lock, *, is_latest_only: bool) -> list[Break]:
        """Return why this code cannot read the events that it shares with another service."""
        owners = _owners(lock)
        fix = "declare the field as the producer does, or give a missing one a default"
        breaks = []
        for name in self.consumed(lock):
            revisions = lock[name].revisions if name in lock else []
            for revision in reversed(revisions):
                is_latest = owners[name] == name and revision is revisions[-1]
                if is_latest or not is_latest_only:
                    other = "" if is_latest else "; if such old events cannot arrive, pass --latest"
                    breaks += [
                        Break(name, Direction.PRODUCER, problem, (advice or fix) + other)
                        for problem, advice in self._unreadable(name, revision)
                    ]
        distinct: dict[tuple[str, str], Break] = {}
        for change in breaks:
            distinct.setdefault((change.event, change.problem), change)
        return list(distinct.values())

    def updated(self, lock: Lock, forget: Collection[str] = ()) -> Lock:
        """Add the current schemas, and drop the unreadable ones of the names in ``forget``."""
        result = {}
        for name in lock | self.written:
            revisions = lock[name].revisions if name in lock else []
            if name in forget:
                revisions = [
                    revision for revision in revisions if not any(self._unreadable(name, revision))
                ]
            if name in self.written:
                (current,) = self.written[name].revisions
                # A locked revision is kept instead of an equal one, because it may have examples.
                latest = [revision for revision in revisions if revision == current] or [current]
                older = [revision for revision in revisions if revision != current]
                rules = self._rules[name].to_lock(self._stored_payloads(lock, name))
                result[name] = Contract(self.written[name].aliases, older + latest, rules)
            elif revisions:
                result[name] = Contract([], revisions)
        return result

    def _stored_breaks(self, lock: Lock) -> Iterator[Break]:
        for name, owner in _owners(lock).items():
            if name not in lock and name in self._readers:
                continue  # an alias from before the first lock has no schema
            forget = f"run `events lock --forget {name}`"
            other = f"; if no such event is stored any more, {forget}"
            fix = "undo the change, give a new field a default, or add a version with an upcaster"
            fix += other
            if self._is_received(name):
                # This lock has only the fields that the consumer has declared.
                fix = "undo the change, or give a new field a default"
                fix += f"; if the producer has always sent such a field, {forget}"
            for revision in lock.get(name, lock[owner]).revisions:
                for problem, advice in self._unreadable(name, revision):
                    yield Break(name, Direction.STORED, problem, advice + other if advice else fix)

    def _is_received(self, name: str) -> bool:
        return _owners(self.written).get(name) in self.received

    def _lost_values(self, lock: Lock) -> Iterator[Break]:
        for name, problem, is_upcast in self._losses(lock, _owners(self.written)):
            if is_upcast:
                fix = (
                    'convert the values in the upcaster, or add "examples" that it converts to the '
                    "locked revision"
                )
            elif self._is_received(name):
                fix = "declare the field as the producer does"
            else:
                fix = "convert the values in a new version with an upcaster"
            fix += f"; if they are not needed, run `events lock --forget {name}`"
            yield Break(name, Direction.STORED, problem, fix)

    def _rule_breaks(self, lock: Lock) -> Iterator[Break]:
        """Compare with the rules of the last lock, so that an intended change is accepted once."""
        for name, owner in _owners(self.written).items():
            if name not in lock or (locked := lock[name].rules) is None:
                continue
            rules = self._rules[name]
            accept = f"; if no stored event is affected, run `events lock --forget {name}`"
            fix = "restore the default"
            if not self._is_received(name):
                fix += ", or add a version whose upcaster sets the former one"
            for problem in rules.changed_defaults(locked, self._stored_payloads(lock, owner)):
                yield Break(name, Direction.STORED, problem, fix + accept)
            last = lock[name].revisions[-1]
            if last.examples and last.version < self._readers[name].version:
                continue  # decoding the examples tests the upcaster against the constraints
            fix = "undo the change"
            if not self._is_received(name):
                fix += (
                    ", or convert such values in a new version's upcaster and add one to the "
                    '"examples" of the locked revision'
                )
            for problem in rules.tightened(locked, last.schema):
                yield Break(name, Direction.STORED, problem, fix + accept)

    def _stored_payloads(self, lock: Lock, owner: str) -> list[object]:
        """Return upcast samples of each locked schema that a class reads, under any name."""
        registry = self._serializer.registry
        payloads = []
        for name in lock.keys() & {owner, *self.written[owner].aliases}:
            for revision in lock[name].revisions:
                if not any(self._unreadable(name, revision)):
                    event_class = registry.find(name, revision.version)
                    upcasters = registry.upcasters(event_class, revision.version)
                    payloads += upcast_samples(revision, upcasters)
        return payloads

    def _losses(self, lock: Lock, names: Collection[str]) -> Iterator[tuple[str, str, bool]]:
        """Yield the event's name, the loss, and whether upcasters ran.

        Only the last lock is compared, so that an intended loss is accepted once.
        """
        registry, owners = self._serializer.registry, _owners(lock)
        for name in names:
            last = lock[name].revisions[-1] if owners.get(name) == name else None
            if last is None or any(self._unreadable(name, last)):
                continue
            upcasters = registry.upcasters(registry.find(name, last.version), last.version)
            for problem in losses(last, self._readers[name].schema, upcasters):
                yield name, f"version {last.version}, {problem}", bool(upcasters)

    def _unreadable(self, name: str, revision: Revision) -> Iterator[tuple[str, str | None]]:
        """Yield each problem, with a fix unless it is a mismatch of fields."""
        reader, version = self._readers.get(name), revision.version
        if reader is None:
            advice = (
                f"correct a misspelled name, or add {name!r} to the aliases of the class that "
                "should read it"
            )
            yield "no class has this name or alias", advice
        elif version > reader.version:
            problem = f"version {version} is newer than the class's version {reader.version}"
            yield problem, f"declare version={version}, with upcasters"
        elif version == reader.version and (found := mismatches(revision.schema, reader.schema)):
            yield from ((f"version {version}, {mismatch}", None) for mismatch in found)
        elif revision.examples:
            if error := self._decoding_error(name, version, revision.examples):
                yield f"version {version}, {error}", "correct the upcaster, validator or example"
        elif version < reader.version and (
            error := self._decoding_error(name, version, samples_of(revision.schema))
        ):
            advice = 'correct the upcaster, or add realistic "examples" to the locked revision'
            yield f"version {version}, {error}", advice

    def _decoding_error(self, name: str, version: int, payloads: Collection[object]) -> str | None:
        for payload in map(json.dumps, payloads):
            try:
                self._serializer.deserialize(
                    payload.encode(), event_type=name, event_version=version
                )
            except EventDeserializationError as error:
                field = f"field {error.field}: " if error.field else ""
                return f"{field}{error.reason}, for the sample {payload}"
        return None

    def _consumer_breaks(self, lock: Lock) -> Iterator[Break]:
        owners = _owners(lock)
        for name in lock | self.written:
            accept = f"then run `events lock --consumers-ready {name}`"
            for problem, fix in self._consumer_problems(name, lock, owners):
                yield Break(name, Direction.CONSUMERS, problem, f"{fix}, {accept}")

    def _consumer_problems(
        self, name: str, lock: Lock, owners: dict[str, str]
    ) -> Iterator[tuple[str, str]]:
        if name not in self.written:
            if owners[name] == name and name not in self._readers:
                # The lock does not record whether the removed class was a received event.
                fix = "update its consumers (none, if this service only received it)"
                yield "they no longer receive it", fix
            return
        (current,) = self.written[name].revisions
        formers = [alias for alias in self.written[name].aliases if owners.get(alias) == alias]
        for former in formers:
            if owners.get(name) != former:
                problem = f"they know it as {former}, and skip the new name"
                yield problem, f"first deploy consumers that have the alias {name!r}"
        for owner in [owners[name]] if name in owners else formers:
            deployed = lock[owner].revisions[-1]
            if current.version > deployed.version:
                problem = f"they read up to version {deployed.version}, not {current.version}"
                yield problem, f"first deploy consumers that read version {current.version}"
            elif current.version == deployed.version:
                schemas = current.schema, deployed.schema
                problems = mismatches(*schemas) or list(renames(*schemas))
                if (locked := lock[owner].rules) is not None:
                    problems += self._rules[name].loosened(locked, deployed.schema)
                for problem in problems:
                    yield problem, "first deploy consumers that accept this"


def _owners(lock: Lock) -> dict[str, str]:
    """Map every name and alias to the name under which the locked code writes that event."""
    aliases = {alias: name for name, contract in lock.items() for alias in contract.aliases}
    return {name: name for name in lock} | aliases
