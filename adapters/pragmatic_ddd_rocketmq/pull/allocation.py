"""Divides a topic's queues among the members of a group.

There is no coordinator: every member computes its share from the broker's list of member ids. The
id format and both strategies must therefore stay the same in all releases.

Java's and librocketmq's strategy leaves queues unread while members have different routes or
topics. A group of only built-in consumers avoids that: their ids name their topics, and they divide
each broker's queues separately.

An id grows by seven characters for each topic. ``mqadmin consumerStatus`` uses it as a file name,
so with more than about 20 topics, select one member with ``-i``.
"""

import hashlib
import os
import re
import secrets
import socket
from collections.abc import Collection, Mapping, Sequence

from pragmatic_ddd_rocketmq_remoting.events import QueueName

_MARKER = "#pragmatic-ddd#"


def new_member_id(topics: Collection[str]) -> str:
    """Return a unique id. It is ASCII, so that clients in all languages sort it alike."""
    host = re.sub(r"[^A-Za-z0-9.-]", "-", socket.gethostname())
    digests = ".".join(sorted(map(_digest, topics)))
    # mqadmin shows the part before the "@" as the address of a queue's reader.
    return f"{host}@{os.getpid()}#{secrets.token_hex(4)}{_MARKER}{digests}"


def allocated_queues(
    member_id: str,
    members: Sequence[str],
    *,
    topic: str,
    broker: str,
    queue_counts: Mapping[str, int],
) -> list[QueueName]:
    """Return a member's share of a topic's queues on one broker.

    Args:
        member_id: The member.
        members: That broker's list of ids, which has an id once per connection.
        topic: A topic that the member reads.
        broker: The broker's name.
        queue_counts: The topic's number of readable queues, by broker name.
    """
    queues = [
        QueueName(topic, name, number)
        for name, count in sorted(queue_counts.items())
        for number in range(count)
    ]
    owners = sorted(members)
    if all(_MARKER in member for member in members):
        queues = [queue for queue in queues if queue.broker == broker]
        readers = {member for member in members if _reads(member, topic)}
        # The order varies, so that the same members do not get all the remainders.
        owners = sorted(readers, key=lambda member: (_digest(member + topic + broker), member))
    return [queue for queue in _share(queues, owners, member_id) if queue.broker == broker]


def _share(queues: Sequence[QueueName], owners: Sequence[str], member_id: str) -> list[QueueName]:
    """Give each owner consecutive queues, and the first owners one more if any remain."""
    share: list[QueueName] = []
    start = 0
    for rank, owner in enumerate(owners):
        size, remainder = divmod(len(queues), len(owners))
        end = start + size + (1 if rank < remainder else 0)
        if owner == member_id:
            share += queues[start:end]
        start = end
    return share


def _reads(member_id: str, topic: str) -> bool:
    return _digest(topic) in member_id.rpartition(_MARKER)[2].split(".")


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()[:6]
