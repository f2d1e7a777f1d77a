"""Reads how far a consumer group is behind, for ``pragmatic-ddd doctor``. It changes nothing."""

import time
from collections.abc import Collection, Iterator

from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.queues import Queue, queues_of


def consumer_lag(client: Client, group: str, topics: Collection[str]) -> list[ConsumerLag]:
    """Return the lag of each topic in which the group has a position.

    Raises:
        RemotingError: A server is unreachable or denies access. The first failure ends the call.
    """
    lags = []
    for topic in topics:
        positions = {queue: queue.position_of(group) for queue in queues_of(client, topic)}
        if all(position is None for position in positions.values()):
            continue
        backlog = dict(_backlog(group, positions))
        count = sum(map(len, backlog.values()))
        lags.append(ConsumerLag(topic=topic, messages=count, oldest_seconds=_age(backlog)))
    return lags


def _backlog(group: str, positions: dict[Queue, int | None]) -> Iterator[tuple[Queue, range]]:
    for queue, stored in positions.items():
        position = queue.position_of(group, or_default=True) if stored is None else stored
        if position is not None:
            offsets = queue.offsets()
            yield queue, range(max(position, offsets.start), offsets.stop)


def _age(backlog: dict[Queue, range]) -> float | None:
    try:
        first = [
            message for queue, offsets in backlog.items() for message in queue.read(offsets[:1])
        ]
    except RemotingError:  # reading messages needs a permission that offsets do not
        return None
    ages = (max(0.0, time.time() - message.stored_at_ms / 1000) for message in first)
    return max(ages, default=None)
