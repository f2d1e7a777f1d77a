"""The rows that a batch of events adds, and the claim that is inserted with them."""

from collections.abc import Collection, Iterable, Mapping, Sequence

from pragmatic_ddd.ports.deliveries import (
    ClaimedDelivery,
    ClaimedQueue,
    ClaimRequest,
    Registration,
    Stored,
)
from pragmatic_ddd_sqlalchemy.durable.rows import (
    DeliveryMessage,
    DeliveryReference,
    QueueKey,
    delivered_message,
    owner_of_key,
)

# Below the length at which a batch is split, which would encode it again.
_CHUNK_CHARACTERS = 200_000
_ROW_CHARACTERS = 700


class NewQueue(QueueKey):
    """A queue to create. If it exists, only its ``tail`` grows."""

    consumer_group: str
    subscriber: str
    event_type: str
    due_at: str
    head: int
    tail: int
    claimed: int
    claim_token: str | None


class NewDelivery(DeliveryMessage):
    """A delivery to insert. Until its queue is locked, ``seq`` is relative to the new tail."""

    consumer_group: str
    subscriber: str
    topic: str
    queue_key: str
    seq: int
    status: str
    attempts: int
    failures: int
    takeovers: int
    is_started: int
    created_at: str
    due_at: str
    status_at: str


class NewRows:
    """The deliveries and queues of one batch, before they are written.

    Attributes:
        deliveries: In the order of arrival.
        by_queue: The same deliveries, by the key of their queue.
        queues: In the order of their keys, which is the order in which to lock them.
        claim_token: Marks the claimed queues.
    """

    def __init__(
        self,
        deliveries: Sequence[NewDelivery],
        registered: Mapping[str, Sequence[Registration]],
        claim_token: str,
    ) -> None:
        self.deliveries = deliveries
        self.claim_token = claim_token
        self._registered = registered
        self.by_queue: dict[str, list[NewDelivery]] = {}
        for delivery in deliveries:
            self.by_queue.setdefault(delivery["queue_key"], []).append(delivery)
        self.queues = {key: _queue_of(self.by_queue[key]) for key in sorted(self.by_queue)}
        for queued in self.by_queue.values():
            for offset, delivery in enumerate(queued, -len(queued)):
                delivery["seq"] = offset

    def claim(self, request: ClaimRequest, lease_end: str) -> None:
        """Claim a subscriber's first deliveries. This has no effect on a queue that exists."""
        event_types = self._immediate_types(request)
        remaining = request.limit
        for key, queued in self.by_queue.items():
            queue = self.queues[key]
            if queue["subscriber"] != request.subscriber:
                continue
            for delivery in queued[:remaining]:
                is_borrowed = owner_of_key(delivery["aggregate_id"], delivery["message_id"])
                if is_borrowed or delivery["event_type"] not in event_types:
                    break
                queue["claimed"] += 1
                queue["claim_token"] = self.claim_token
                queue["due_at"] = lease_end
            remaining -= queue["claimed"]

    def characters(self) -> int:
        """Return the approximate length of the encoded deliveries."""
        return sum(map(_characters, self.deliveries))

    def chunks(self) -> list[Sequence[NewDelivery]]:
        """Split the deliveries into the parts that one statement inserts."""
        chunks = []
        start = 0
        size = 0
        for index, row in enumerate(self.deliveries):
            length = _characters(row)
            if size and size + length > _CHUNK_CHARACTERS:
                chunks.append(self.deliveries[start:index])
                start = index
                size = 0
            size += length
        return [*chunks, self.deliveries[start:]]

    def result(self, claimed: Iterable[DeliveryReference]) -> Stored:
        """Return what was stored, given the deliveries of the queues that have the claim token."""
        row_ids: dict[str, dict[str, int]] = {}
        for row in claimed:
            row_ids.setdefault(row["queue_key"], {})[row["message_id"]] = row["id"]
        queues = [self._claimed(key, row_ids[key]) for key in self.by_queue if key in row_ids]
        waiting = {
            queue["subscriber"]
            for key, queue in self.queues.items()
            if key not in row_ids or queue["claimed"] < queue["tail"]
        }
        return Stored(
            subscribers={
                event_type: [registration.subscriber for registration in registrations]
                for event_type, registrations in self._registered.items()
            },
            queues=queues,
            supplied={queue.subscriber for queue in queues} - waiting,
        )

    def _immediate_types(self, request: ClaimRequest) -> Collection[str]:
        """Return the event names that the process handles without a delay or a dependency."""
        undelayed = {
            registration.event_type
            for registrations in self._registered.values()
            for registration in registrations
            if registration.subscriber == request.subscriber and not registration.delay
        }
        return undelayed & claimable_on_insert(request)

    def _claimed(self, key: str, row_ids: Mapping[str, int]) -> ClaimedQueue:
        queue = self.queues[key]
        return ClaimedQueue(
            key=key,
            subscriber=queue["subscriber"],
            claim_token=self.claim_token,
            deliveries=[
                ClaimedDelivery(
                    id=row_ids[row["message_id"]],
                    queue_key=key,
                    message=delivered_message(row),
                    topic=row["topic"],
                )
                for row in self.by_queue[key][: queue["claimed"]]
            ],
        )


def claimable_on_insert(request: ClaimRequest) -> set[str]:
    """Return the event names that need no separate claim, unless they have a delay."""
    independent = {name for name, depends_on in request.dependencies.items() if not depends_on}
    # Only a separate claim skips superseded events.
    return independent.difference(request.latest_only)


def _characters(row: NewDelivery) -> int:
    return len(row["payload"] or "") + len(row["headers"] or "") + _ROW_CHARACTERS


def _queue_of(deliveries: Sequence[NewDelivery]) -> NewQueue:
    first = deliveries[0]
    return NewQueue(
        queue_key=first["queue_key"],
        consumer_group=first["consumer_group"],
        subscriber=first["subscriber"],
        event_type=first["event_type"],
        due_at=first["due_at"],
        head=0,
        tail=len(deliveries),
        claimed=0,
        claim_token=None,
    )
