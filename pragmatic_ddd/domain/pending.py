"""An aggregate's pending state: the events, operations and broken rules that it has collected.

Units of work, sessions and repositories use these functions. Business code does not need them.
``AggregateRoot`` builds on this module, so an aggregate is annotated as ``Entity`` or ``Any`` here.
"""

import copy
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import attrs

from pragmatic_ddd._orm import ORM_STATE, is_in_session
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
# Pickles contain them, so they must not change.
PENDING_KEY = "_sa_pragmatic_ddd"
_OBSERVER = "_sa_pragmatic_ddd_observer"  # separate, so loading an aggregate allocates nothing
_COUNT_WITHHELD = "_sa_pragmatic_ddd_claim"
_WITHHELD_EVENTS = "_sa_pragmatic_ddd_claimed"
# The keys in an aggregate that an earlier release has pickled.
_PICKLED = ("_triggered_events", "_triggered_operations", "_broken_rules", "_collection_observer")
WORK_UNIT_STATE = frozenset({PENDING_KEY, _OBSERVER, _COUNT_WITHHELD, _WITHHELD_EVENTS, *_PICKLED})

CollectionObserver = Callable[[Any], None]

# Called when an aggregate that no session tracks is about to collect. A unit of work sets it.
untracked_observer: ContextVar[CollectionObserver | None] = ContextVar("untracked", default=None)


@attrs.define(eq=False)
class _OrmHooks:
    """What the SQLAlchemy adapter installs for the whole process."""

    default_observer: CollectionObserver | None = None
    loaded_version_reader: Callable[[Any], object] | None = None


_orm_hooks = _OrmHooks()


@attrs.define(eq=False)
class PendingState:
    """What an aggregate has collected in a unit of work.

    Attributes:
        versions: For an unmapped aggregate, its versions at its first and last pending event.
        is_untracked: Whether no session or unit of work has seen it since it last collected.
        is_accounted_for: Whether it was ever handed over for storing, or cleared on purpose.
        around_hook: If set, it is called instead of the data-sync hook, and must call that.
        raised_by_load: The first event that the constructor has raised despite a stored version.
    """

    events: TriggeredEvents
    operations: TriggeredOperations | None = None
    broken_rules: tuple[BrokenRule, ...] = ()
    versions: tuple[int, int] = (0, 0)
    is_untracked: bool = False
    is_accounted_for: bool = False
    around_hook: Callable[[Callable[[], None]], None] | None = None
    raised_by_load: PendingItem | None = None

    def __getstate__(self) -> dict[str, object]:
        return attrs.asdict(self, recurse=False)

    def __setstate__(self, state: dict[str, object]) -> None:
        for field in attrs.fields(PendingState):  # an earlier release has pickled fewer fields
            setattr(self, field.name, state.get(field.name, field.default))


def fields_for_copy(fields: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes for a copy, which has its own pending state and is in no session."""
    fields = dict(fields)
    pending = find_pending(fields)
    fields.pop(_OBSERVER, None)
    fields.pop(PENDING_KEY, None)
    fields.pop(_WITHHELD_EVENTS, None)
    count_withheld = fields.pop(_COUNT_WITHHELD, None)
    if pending is None:
        return fields
    own = PendingState(
        copy.copy(pending.events), copy.copy(pending.operations), pending.broken_rules
    )
    own.versions = pending.versions
    if count := 0 if count_withheld is None else count_withheld():
        withheld = own.events.mark()[:count]
        fields[_WITHHELD_EVENTS] = tuple(item for item in withheld if not is_deferred(item))
        own.events.drop_first(count)
        if not own.events:
            own.operations = None
    if own.events or own.operations or own.broken_rules:
        fields[PENDING_KEY] = own
    return fields


def find_pending(fields: dict[str, Any]) -> PendingState | None:
    """Return the pending state in an aggregate's ``__dict__`` without creating an empty one."""
    pending: PendingState | None = fields.get(PENDING_KEY)
    if pending is None and not fields.keys().isdisjoint(_PICKLED):
        events, operations, broken_rules, _ = (fields.pop(name, None) for name in _PICKLED)
        pending = PendingState(events or TriggeredEvents(), operations, tuple(broken_rules or ()))
        fields[PENDING_KEY] = pending
    return pending


def pending_state(aggregate: Entity) -> PendingState:
    """Return the pending state, which can outlive the aggregate.

    It is created lazily, because an ORM does not call ``__init__``.
    """
    fields = aggregate.__dict__
    pending = fields.get(PENDING_KEY) or find_pending(fields)
    if pending is None:
        pending = PendingState(TriggeredEvents())
        fields[PENDING_KEY] = pending
    return pending


def before_collecting(aggregate: Any) -> None:  # noqa: ANN401  # an AggregateRoot
    """Notify the session or the unit of work that the aggregate's pending state will grow."""
    fields = aggregate.__dict__
    if _OBSERVER in fields:
        observer = fields[_OBSERVER]
    else:
        observer = _orm_hooks.default_observer if is_in_session(aggregate) else None
    if ORM_STATE not in fields:
        pending = pending_state(aggregate)
        version = aggregate.old_version
        pending.versions = (pending.versions[0] if pending.events else version, version)
    if observer is None:
        note_untracked(aggregate)
    else:
        observer(aggregate)


def add_pending(aggregate: Any, item: PendingItem) -> None:  # noqa: ANN401  # an AggregateRoot
    """Append a checked item to the aggregate's pending events."""
    before_collecting(aggregate)
    aggregate.triggered_events.add(item)


def has_collected(aggregate: Entity) -> bool:
    """Return whether the aggregate has pending events, operations or broken rules."""
    held = find_pending(aggregate.__dict__)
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
        pending_state(aggregate).is_untracked = True
        observer(aggregate)


def note_tracked(aggregate: Entity) -> None:
    """Record that a session or a unit of work decides what happens to the pending events."""
    pending = pending_state(aggregate)
    pending.is_untracked = False
    pending.is_accounted_for = True


def note_accounted_for(aggregate: Entity) -> None:
    """Record that a mapped aggregate is outside the session on purpose."""
    if ORM_STATE in aggregate.__dict__:
        pending_state(aggregate).is_accounted_for = True


def is_accounted_for(aggregate: Entity) -> bool:
    """Return whether a session or a unit of work has seen the aggregate, or need not see it."""
    pending = find_pending(aggregate.__dict__)
    return _OBSERVER in aggregate.__dict__ or (pending is not None and pending.is_accounted_for)


def observe_by_default(observer: CollectionObserver) -> None:
    """Use ``observer`` for aggregates in an ORM session that ``observe_collection`` omitted."""
    _orm_hooks.default_observer = observer


def read_loaded_versions_with(reader: Callable[[Any], object]) -> None:
    """Let ``expect_version`` ask the ORM, because each flush advances a mapped ``version``."""
    _orm_hooks.loaded_version_reader = reader


def loaded_version(aggregate: Entity) -> object:
    """Return the version that the aggregate had before the changes of its transaction."""
    read = _orm_hooks.loaded_version_reader if ORM_STATE in aggregate.__dict__ else None
    return getattr(aggregate, "version", None) if read is None else read(aggregate)


def withhold_from_copies(aggregate: Entity, count: Callable[[], int]) -> None:
    """Keep the first ``count()`` pending events out of copies: a transaction stores them."""
    aggregate.__dict__[_COUNT_WITHHELD] = count


def withheld_events(copied: Entity) -> EventsMark:
    """Return the events that a copy has left to the transaction of its original."""
    events: EventsMark = copied.__dict__.get(_WITHHELD_EVENTS, ())
    return events


def pull_broken_rules(aggregate: Any) -> tuple[BrokenRule, ...]:  # noqa: ANN401  # an AggregateRoot
    """Remove and return the broken rules. The caller is responsible for reporting them."""
    broken_rules: tuple[BrokenRule, ...] = aggregate.broken_rules
    if broken_rules:
        pending_state(aggregate).broken_rules = ()
    return broken_rules


def forget_operations(aggregate: Entity) -> None:
    """Discard the recorded operations after their change was stored or rolled back."""
    if pending := find_pending(aggregate.__dict__):
        pending.operations = None


def discard_pending(aggregate: Entity) -> None:
    """Discard the events, operations and broken rules."""
    aggregate.__dict__.pop(_WITHHELD_EVENTS, None)
    if pending := find_pending(aggregate.__dict__):
        pending.events.cut_back(0)
        pending.operations = None
        pending.broken_rules = ()
