"""Stores where a new consumer group starts, for ``topics seek`` with gRPC.

The broker keeps one position for each group and queue, from which all three clients continue.

A topic is left alone if the group has a position in any of its queues. So if the command fails
after some queues, the group reads the others from their first message.
"""

from collections.abc import Collection, Sequence

from pragmatic_ddd.application.topic_setup import SetupResult, SetupStatus, TopicOptions
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode, decode_json
from pragmatic_ddd_rocketmq_remoting.queues import Queue, queues_of
from pragmatic_ddd_rocketmq_remoting.routes import Broker


def set_start_positions(
    client: Client, group: str, topics: Collection[str], options: TopicOptions
) -> list[SetupResult]:
    """Give a group a position in each of these topics, unless it has one in any of its queues."""
    results = []
    for topic in topics:
        try:
            status, detail = _set_position(client, group, topic, options)
        except RemotingError as error:
            status, detail = SetupStatus.FAILED, str(error)
        results.append(SetupResult("position", topic, status, detail))
    return results


def _set_position(
    client: Client, group: str, topic: str, options: TopicOptions
) -> tuple[SetupStatus, str]:
    queues = queues_of(client, topic)
    if not (queues or options.dry_run):
        return SetupStatus.FAILED, "not set, because the name servers do not know the topic"
    brokers = {queue.broker.name: queue.broker for queue in queues}
    if any(group in _groups_of(client, broker, topic) for broker in brokers.values()):
        return _compared(group, queues)
    # All ends are read before the first write, so that a failure here leaves the group new.
    stored = [queue.offsets() for queue in queues]
    skips = options.start_from == "now"
    detail = (
        f"group {group} {'skips' if skips else 'receives'} {sum(map(len, stored))} earlier events"
    )
    if options.dry_run:
        return SetupStatus.MISSING, detail
    for queue, offsets in zip(queues, stored, strict=True):
        queue.store_position(group, offsets.stop if skips else offsets.start)
    return SetupStatus.CREATED, detail


def _compared(group: str, queues: Sequence[Queue]) -> tuple[SetupStatus, str]:
    """Leave a queue without a position alone too: if it was added, its events are not earlier."""
    detail = f"group {group} keeps its position"
    if unread := sum(len(queue.offsets()) for queue in queues if queue.position_of(group) is None):
        return SetupStatus.DIFFERS, f"{detail}; it receives {unread} events of queues without one"
    return SetupStatus.EXISTS, detail


def _groups_of(client: Client, broker: Broker, topic: str) -> list[str]:
    """Return the groups that have a position in a topic, or a running consumer of it.

    Asking for the position would not do: RocketMQ 4 reports 0 for any group in a recent queue.
    """
    response = client.call(broker, RequestCode.QUERY_TOPIC_CONSUME_BY_WHO, {"topic": topic})
    try:
        return list(decode_json(response.body)["groupList"])
    except (KeyError, TypeError, ValueError) as error:
        raise RemotingError(f"{broker} sent an invalid list of consumer groups") from error
