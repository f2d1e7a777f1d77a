"""What the broker holds and what the consumer has read, from which follows what it must do.

A message is its label, whose first letter is its aggregate.
"""

import bisect
import collections
import copy
import itertools

import attrs

#: The aggregates of each partition.
AGGREGATES = ("ab", "df")
_SUBSCRIBERS = {"order": ("ledger", "mail"), "payment": ("bank",), "ignored": ()}


@attrs.define
class Partition:
    """A partition of the topic of orders.

    Attributes:
        labels: The messages by offset, including the expired ones.
        start: The offset of the first message that has not expired.
        boundaries: The offsets between batches. The publisher can reorder the aggregates of a
            batch, so only whole batches expire.
    """

    labels: list[str] = attrs.Factory(list)
    start: int = 0
    boundaries: list[int] = attrs.Factory(lambda: [0])


@attrs.define
class Database:
    """The consumer's state, which a backup copies.

    Attributes:
        read: The labels of each partition, when the consumer last reached its end.
        handled: The labels that each subscriber has handled, by its name and their aggregate.
    """

    read: list[list[str]] = attrs.Factory(lambda: [[] for _ in AGGREGATES])
    handled: dict[tuple[str, str], list[str]] = attrs.Factory(dict)


class Model:
    """Only the topic of orders loses messages, so the payments must always arrive."""

    def __init__(self):
        self.partitions = [Partition() for _ in AGGREGATES]
        self.database = Database()
        self._payments = []
        self._kinds = {}
        self._numbers = itertools.count(1)

    def publish(self, messages):
        """Add a batch, and return the kind of each message by its label."""
        batch = {f"{aggregate}{next(self._numbers)}": kind for kind, aggregate in messages}
        self._kinds |= batch
        self._payments += [label for label in batch if batch[label] == "payment"]
        orders = [label for label in batch if batch[label] != "payment"]
        for partition, aggregates in zip(self.partitions, AGGREGATES, strict=True):
            if labels := [label for label in orders if label[0] in aggregates]:
                partition.labels += labels
                partition.boundaries.append(len(partition.labels))
        return batch

    def expire(self, unread_batches):
        for partition, read, unread in zip(
            self.partitions, self.database.read, unread_batches, strict=True
        ):
            read_batches = bisect.bisect(partition.boundaries, len(read)) - 1
            expired = partition.boundaries[: read_batches + unread + 1]
            partition.start = max([partition.start, *expired])

    def recreate(self):
        self.partitions = [Partition() for _ in AGGREGATES]

    def catch_up(self):
        read = [list(partition.labels) for partition in self.partitions]
        self.database = Database(read, self.expected())

    def ends(self):
        return [len(partition.labels) for partition in self.partitions]

    def gaps(self):
        """Return the numbers of the partitions that do not continue where the consumer stopped."""
        pairs = zip(self.partitions, self.database.read, strict=True)
        return [
            number
            for number, (partition, read) in enumerate(pairs)
            if partition.start > len(read) or partition.labels[: len(read)] != read
        ]

    def is_hidden_by_expiry(self, gap):
        """Return whether other messages took the read offsets, and exactly those have expired."""
        return self.partitions[gap].start == len(self.database.read[gap])

    def expected(self):
        """Return what was handled, followed by everything else that the broker still has."""
        expected = collections.defaultdict(list, copy.deepcopy(self.database.handled))
        orders = (partition.labels[partition.start :] for partition in self.partitions)
        for label in itertools.chain(*orders, self._payments):
            for subscriber in _SUBSCRIBERS[self._kinds[label]]:
                if label not in expected[subscriber, label[0]]:
                    expected[subscriber, label[0]].append(label)
        return dict(expected)
