"""A scripted broker that can reject a send, hang or lose its response."""

import enum
import itertools

import attrs

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventPublishError,
    EventRejectedError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import OutboxMessage

TOPIC = "model"


class Fate(enum.Enum):
    """The outcome of one send."""

    CONFIRMED = "confirmed"
    REFUSED = "refused"  # a retry may succeed
    REJECTED = "rejected"  # permanently
    UNCONFIRMED = "unconfirmed"  # not delivered, and the sender cannot know
    ANSWER_LOST = "answer lost"  # delivered, and the sender cannot know
    AWAY = "away"
    BROKEN = "broken"  # the event manager breaks its contract: another error
    NO_RECEIPT = "no receipt"  # delivered, but the event manager returns an invalid result
    DOUBLED = "doubled"  # delivered twice by the broker itself, confirmed once
    LATE = "late"  # hangs before it is delivered, until the model lets it go
    LATE_ANSWER = "late answer"  # hangs after it was delivered


@attrs.define(eq=False)
class Broker:
    """A broker whose outcomes are scripted per aggregate.

    Attributes:
        is_unavailable: Whether it cannot be reached at all.
    """

    is_unavailable: bool = attrs.field(default=False, init=False)
    _script: list[tuple[str, Fate]] = attrs.field(factory=list, init=False)
    _numbers: "itertools.count[int]" = attrs.field(factory=lambda: itertools.count(1), init=False)

    def script(self, aggregate: str, fate: Fate) -> None:
        """Set the outcome of an aggregate's next send, unless it already has one."""
        self._script.append((aggregate, fate))

    def heal(self) -> None:
        self.is_unavailable = False
        self._script.clear()

    def fate_of(self, message: OutboxMessage) -> Fate:
        if self.is_unavailable:
            return Fate.AWAY
        for place, (aggregate, fate) in enumerate(self._script):
            if aggregate == message.aggregate_id:
                del self._script[place]
                return fate
        return Fate.CONFIRMED

    def receipt(self) -> str:
        return f"{TOPIC}: {next(self._numbers)}"


def error_of(fate: Fate, message: OutboxMessage) -> Exception | None:
    """Return what the event manager raises."""
    name = message.message_id
    errors: dict[Fate, Exception] = {
        Fate.REFUSED: EventPublishError(name, TOPIC, "no disk"),
        Fate.REJECTED: EventRejectedError(name, TOPIC, "too large"),
        Fate.UNCONFIRMED: EventUnconfirmedError(name, TOPIC, "no answer"),
        Fate.ANSWER_LOST: EventUnconfirmedError(name, TOPIC, "the answer was lost"),
        Fate.AWAY: BrokerUnavailableError(name, TOPIC, "connection refused"),
        Fate.BROKEN: ZeroDivisionError(),
    }
    return errors.get(fate)
