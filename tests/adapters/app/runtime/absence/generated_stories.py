"""Generates the story of one absence from a seed. It knows neither the product nor the outcome."""

import datetime as dt
import itertools
import random
from typing import NamedTuple

import attrs

from tests.adapters.app.runtime.absence.shop import DAY, WEEK, Invoice
from tests.support.durable.service import HOUR, Echo, Step

MINUTE = dt.timedelta(minutes=1)

# The first letter of a label is its aggregate, and the aggregate decides how the event is sent.
UNVERSIONED = "ad"  # on Redis, each pair has an aggregate in each partition
VERSIONED = "pv"
FOREIGN = "xo"
LATE = "l"
ERASED = "z"
JOB = "j"

FORGETS = ("everything", "the position", "a prefix", "nothing", "a prefix and the position")
REPAIRS = ("resend", "rewind", "restore", "skip the backlog", "second database")
_ACTIONS = (
    "skip a delivery",
    "some subscribers",
    "add subscriber",
    "remove subscriber",
    "rename subscriber",
    "second group",
    "equal times",
    "erase",
    "send late",
)


class Event(NamedTuple):
    kind: type
    label: str

    def __repr__(self):
        return f"{self.kind.__name__}:{self.label}"


@attrs.frozen(kw_only=True)
class Story:
    """The attributes are in the order in which they take effect.

    Attributes:
        history: Rounds of events that a worker handles, each with the time that then passes.
        repair: What an operator, or a worker with another database, does to the group's work.
        after_backup: Handled, and then rolled back, if the repair is a restore.
        backlog: Sent ``lag`` before the worker stops.
        lagging: The partition that the last worker does not read; ``None`` if it reads neither.
        at_stop: Sent just before the worker stops.
        missed: Sent in the absence, in two halves.
        kept_shares: The share of its unread messages that each partition keeps after a prefix.
        before_start: Sent after the broker has forgotten.
        killed_after: The number of batches that an interrupted start stores.
    """

    outbox_retention: dt.timedelta
    retention: dt.timedelta
    history: list[tuple[list[Event], dt.timedelta]]
    repair: str | None
    after_backup: list[Event]
    backlog: list[Event]
    lag: dt.timedelta
    lagging: int | None
    at_stop: list[Event]
    missed: tuple[list[Event], list[Event]]
    actions: list[str]
    absence: dt.timedelta
    purge: str | None
    forgets: str
    kept_shares: tuple[float, float]
    before_start: list[Event]
    start: str
    killed_after: int
    after_start: list[Event]


def a_story(seed, *, forgets=FORGETS, repairs=REPAIRS, lagging=(None, 0, 1)):
    """The keyword arguments are the choices that a broker supports."""
    choose = random.Random(seed)
    numbers = itertools.count(1)
    own = UNVERSIONED + VERSIONED

    def an_event(kind, aggregates):
        aggregate = JOB if kind is Invoice else choose.choice(aggregates)
        return Event(kind, f"{aggregate}{next(numbers)}")

    def events(count, kinds=(Step, Step, Echo, Invoice), aggregates=2 * own + FOREIGN):
        return [an_event(kind, aggregates) for kind in choose.choices(kinds, k=count)]

    outbox_retention = choose.choice([DAY, WEEK])
    retention = choose.choice([outbox_retention, 2 * WEEK])
    thresholds = [HOUR, retention / 2, outbox_retention, retention]
    absences = [limit + side * MINUTE for limit in thresholds for side in (-1, 1)]
    gaps = [MINUTE, retention / 4, retention / 2 + MINUTE, retention + MINUTE]
    rounds = choose.choices([0, 1, 2, 3], weights=[1, 2, 3, 4])[0]
    pauses = [*choose.choices(gaps, k=rounds - 1), MINUTE] if rounds else []
    # The other names, and perhaps their subscribers, have no delivery before the absence.
    known = choose.sample([Step, Echo, Invoice], k=choose.randint(1, 3))
    return Story(
        outbox_retention=outbox_retention,
        retention=retention,
        history=[
            (events(3, known) + [an_event(kind, own) for kind in known], pause) for pause in pauses
        ],
        repair=choose.choice([None, None, *repairs]),
        after_backup=events(4),
        backlog=events(choose.choice([0, 6, 10])),
        lag=choose.choice([MINUTE, 29 * MINUTE, 31 * MINUTE, 5 * HOUR]),
        lagging=choose.choice(lagging),
        at_stop=events(6),
        missed=(events(4), events(5)),
        actions=[action for action in _ACTIONS if choose.random() < 0.3],
        absence=choose.choice([*absences, *[6 * WEEK] * 4]),
        purge=choose.choice([None, "current", "current", "current", "by age alone"]),
        forgets=forgets[seed % len(forgets)],
        kept_shares=(choose.random(), choose.random()),
        before_start=events(3),
        start=choose.choices(
            ["once", "interrupted", "concurrent", "one subscriber first", "not receiving first"],
            weights=[2, 2, 2, 2, 1],
        )[0],
        killed_after=choose.randint(0, 4),
        after_start=[*events(2), an_event(Step, own)],
    )
