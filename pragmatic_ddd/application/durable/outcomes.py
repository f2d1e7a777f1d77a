"""What an attempt reports, and the only place in which it changes its claimed queues."""

from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import attrs

from pragmatic_ddd.ports.deliveries import ClaimedDelivery, ClaimedQueue, DeliveryResult

type EarlierEnds = Mapping[ClaimedQueue, int]


class Item(NamedTuple):
    """A delivery in a batch, which has each queue's next deliveries in order."""

    queue: ClaimedQueue
    delivery: ClaimedDelivery


@attrs.frozen(kw_only=True)
class Failure:
    """A delivery that is to be retried or dead-lettered. Its queue does not continue.

    Attributes:
        result: What the release of the queue stores.
        handler_package: Where the logged part of the error's traceback begins. Keeping that part
            here would keep the handler's variables alive.
        seconds: How long the call took, or ``None`` if the failure was not a call's.
    """

    item: Item
    error: Exception
    result: DeliveryResult
    handler_package: str
    seconds: float | None


@attrs.frozen(kw_only=True)
class StepOutcome:
    """The result of a step that has failed. A delivery that it does not list keeps waiting.

    Attributes:
        finished: The deliveries that are stored as DONE.
        unmarked: Those that were handled, and that the release must still mark.
        failures: Those that failed.
        lost: Those whose queue another process has taken over.
        to_split: A failed batch, whose halves are attempted next.
        pause: The next probe, if the subscriber is to be paused.
        still_running: Those whose abandoned handler keeps their queues claimed.
    """

    finished: Sequence[Item] = ()
    unmarked: Sequence[Item] = ()
    failures: Sequence[Failure] = ()
    lost: Sequence[Item] = ()
    to_split: Sequence[Item] = ()
    pause: DeliveryResult | None = None
    still_running: Sequence[Item] = ()

    def apply_to_queues(self) -> None:
        """Note the progress, which the scheduler stores when it releases the queues."""
        count_as_finished(self.finished)
        for item in self.unmarked:
            item.queue.unmarked += 1
        for failure in self.failures:
            failure.item.queue.result = failure.result
        for item in self.still_running:
            item.queue.keeps_claim = True
        for item in self.lost:
            item.queue.deadline = 0.0  # no handler starts, and the lease is not renewed


def count_as_finished(batch: Sequence[Item]) -> None:
    """Note that deliveries are stored as DONE."""
    for item in batch:
        item.queue.finished += 1


def count_as_interrupted(batch: Collection[Item]) -> EarlierEnds:
    """Count a call as interrupted before it starts, and return the values that undo this.

    An interrupted call may never report an outcome. For example, an operator skips a hung handler,
    whose worker is replaced, and the scheduler releases its queues without it.
    """
    earlier_ends: dict[ClaimedQueue, int] = {}
    ends: dict[ClaimedQueue, int] = {}
    for queue, _ in batch:
        earlier_ends.setdefault(queue, queue.interrupted_end)
        ends[queue] = ends.get(queue, queue.finished) + 1
        queue.interrupted_end = max(queue.interrupted_end, ends[queue])
    return earlier_ends


def count_as_uninterrupted(earlier_ends: EarlierEnds) -> None:
    """Undo ``count_as_interrupted`` for a call that has succeeded or failed by itself."""
    for queue, end in earlier_ends.items():
        queue.interrupted_end = end


def first_of_each_queue(batch: Sequence[Item]) -> list[Item]:
    """Return the deliveries that fail with a batch. The others wait behind them."""
    firsts: dict[ClaimedQueue, Item] = {}
    for item in batch:
        firsts.setdefault(item.queue, item)
    return list(firsts.values())
