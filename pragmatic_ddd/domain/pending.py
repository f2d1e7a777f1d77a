"""An aggregate's pending state: the events, operations and broken rules that it has collected.

Units of work, sessions and repositories use these functions. Business code does not need them.
``AggregateRoot`` builds on this module, so an aggregate is annotated as ``Entity`` or ``Any`` here.
"""

import copy
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, ClassVar

import attrs

from pragmatic_ddd.domain.broken_rules import BrokenRule
from pragmatic_ddd.domain.entity import Entity
from pragmatic_ddd.domain.operations import (
    TriggeredOperations,
)
from pragmatic_ddd.domain.triggered_events import (
    EventsMark,
    PendingItem,
    TriggeredEvents,
    is_deferred,
)

# Keys in an aggregate's __dict__. Encoders such as FastAPI's skip those that start with "_sa".
_PENDING = "_sa_pragmatic_ddd"
_OBSERVER = "_sa_pragmatic_ddd_observer"  # separate, so loading an aggregate allocates nothing
_CLAIM = "_sa_pragmatic_ddd_claim"
_CLAIMED_EVENTS = "_sa_pragmatic_ddd_claimed"
# The keys in an aggregate that an earlier release has pickled.
_PICKLED = ("_triggered_events", "_triggered_operations", "_broken_rules", "_collection_observer")
WORK_UNIT_STATE = frozenset({_PENDING, _OBSERVER, _CLAIM, _CLAIMED_EVENTS, *_PICKLED})

CollectionObserver = Callable[[Any], None]

# Called when an aggregate that no session tracks is about to collect. A unit of work sets it.
untracked_observer: "ContextVar[CollectionObserver | None]" = ContextVar("untracked", default=None)


@attrs.define(eq=False)
class _Pending:
    """What an aggregate has collected in a unit of work.

    Attributes:
        versions: For an unmapped aggregate, its versions at its first and last pending event.
        is_untracked: Whether no session or unit of work has seen it since it last collected.
        around_hook: If set, it is called instead of the data-sync hook, and must call that.
    """

    default_observer: ClassVar["CollectionObserver | None"] = None
    loaded_version_reader: ClassVar["Callable[[Any], object] | None"] = None

    events: TriggeredEvents
    operations: TriggeredOperations | None = None
    broken_rules: tuple[BrokenRule, ...] = ()
    versions: tuple[int, int] = (0, 0)
    is_untracked: bool = False
    around_hook: Callable[[Callable[[], None]], None] | None = None

    def __getstate__(self) -> dict[str, object]:
        return attrs.asdict(self, recurse=False)

    def __setstate__(self, state: dict[str, object]) -> None:
        for field in attrs.fields(_Pending):  # an earlier release has pickled fewer fields
            setattr(self, field.name, state.get(field.name, field.default))


def _for_copy(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes for a copy, which has its own pending state and is in no session."""
    fields = dict(fields)
    pending = _find_pending(fields)
    fields.pop(_OBSERVER, None)
    fields.pop(_PENDING, None)
    fields.pop(_CLAIMED_EVENTS, None)
    claim = fields.pop(_CLAIM, None)
    if pending is None:
        return fields
    own = _Pending(copy.copy(pending.events), copy.copy(pending.operations), pending.broken_rules)
    own.versions = pending.versions
    if count := 0 if claim is None else claim():
        claimed = own.events.mark()[:count]
        fields[_CLAIMED_EVENTS] = tuple(one for one in claimed if not is_deferred(one))
        own.events.drop_first(count)
        if not own.events:
            own.operations = None
    if own.events or own.operations or own.broken_rules:
        fields[_PENDING] = own
    return fields


def _find_pending(fields: dict[str, Any]) -> _Pending | None:
    """Return the pending state in an aggregate's ``__dict__`` without creating an empty one."""
    pending: _Pending | None = fields.get(_PENDING)
    if pending is None and not fields.keys().isdisjoint(_PICKLED):
        events, operations, broken_rules, _ = (fields.pop(name, None) for name in _PICKLED)
        pending = fields[_PENDING] = _Pending(
            events or TriggeredEvents(), operations, tuple(broken_rules or ())
        )
    return pending


def _pending_of(aggregate: Entity) -> _Pending:
    """Return the pending state. It is created lazily, because an ORM does not call ``__init__``."""
    fields = aggregate.__dict__
    pending = fields.get(_PENDING) or _find_pending(fields)
    if pending is None:
        pending = fields[_PENDING] = _Pending(TriggeredEvents())
    return pending


def pending_state(aggregate: Entity) -> _Pending:
    """Return the aggregate's events and broken rules in an object that can outlive it."""
    return _pending_of(aggregate)


def add_pending(aggregate: Entity, item: PendingItem) -> None:
    """Append a checked item to the aggregate's pending events."""
    aggregate._before_collecting()  # noqa: SLF001
    aggregate.triggered_events.add(item)


def has_collected(aggregate: Entity) -> bool:
    """Return whether the aggregate has pending events, operations or broken rules."""
    held = _find_pending(aggregate.__dict__)
    return held is not None and bool(held.events or held.operations or held.broken_rules)


def observe_collection(aggregate: Entity, observer: CollectionObserver | None) -> None:
    """Call ``observer`` before the aggregate records an event, operation or broken rule.

    A session uses this to keep the aggregate alive and to note its event count, so that rolling
    back a savepoint discards the events raised inside it. ``None`` removes the observer.
    """
    aggregate.__dict__[_OBSERVER] = observer


def note_untracked(aggregate: Entity) -> None:
    """Report an aggregate that collects outside any session to the running unit of work."""
    if (observer := untracked_observer.get()) is not None:
        _pending_of(aggregate).is_untracked = True
        observer(aggregate)


def note_tracked(aggregate: Entity) -> None:
    """Record that a session or a unit of work decides what happens to the pending events."""
    _pending_of(aggregate).is_untracked = False


def observe_by_default(observer: CollectionObserver) -> None:
    """Use ``observer`` for aggregates in an ORM session that ``observe_collection`` omitted."""
    _Pending.default_observer = observer


def read_loaded_versions_with(reader: Callable[[Any], object]) -> None:
    """Let ``expect_version`` ask the ORM, because each flush advances a mapped ``version``."""
    _Pending.loaded_version_reader = reader


def claim_events(aggregate: Entity, count: Callable[[], int]) -> None:
    """Keep the first ``count()`` pending events out of copies: a transaction stores them."""
    aggregate.__dict__[_CLAIM] = count


def claimed_events(copied: Entity) -> EventsMark:
    """Return the events that a copy has left to the transaction of its original."""
    events: EventsMark = copied.__dict__.get(_CLAIMED_EVENTS, ())
    return events


def pull_broken_rules(aggregate: Entity) -> tuple[BrokenRule, ...]:
    """Remove and return the broken rules. The caller is responsible for reporting them."""
    if broken_rules := aggregate.broken_rules:
        _pending_of(aggregate).broken_rules = ()
    return broken_rules


def forget_operations(aggregate: Entity) -> None:
    """Discard the recorded operations after their change was stored or rolled back."""
    if pending := _find_pending(aggregate.__dict__):
        pending.operations = None
