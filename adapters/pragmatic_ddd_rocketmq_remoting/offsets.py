"""Stores where a consumer group starts in the queues that it has not read, before it joins.

A queue that was added to a topic of the group starts at its first message. Otherwise the broker
would treat the group as new there, and could skip events that were published while it was stopped.

In a topic that is new to the group, a remoting consumer starts at the current ends. A member gets a
queue some time after it has started. If it looked up the end only then, as librocketmq does,
it would skip the events published in between. A queue that the broker starts at its first message
is left alone; see ``start_positions``.
"""

from collections.abc import Mapping, Sequence

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.protocol import (
    RequestCode,
    Response,
    ResponseCode,
    pull_fields,
)
from pragmatic_ddd_rocketmq_remoting.queues import Queue
from pragmatic_ddd_rocketmq_remoting.start_positions import (
    EarlierEvents,
    earlier_events,
    log_start_positions,
)

_logger = get_logger(__name__)


def store_initial_offsets(client: Client, group: str, topics: Sequence[str], *, risk: str) -> None:
    """Give a remoting consumer's group an offset in each queue for which it has none.

    A failure is only logged, with ``risk`` as its consequence.
    """
    counts = _count_and_log(client, group, topics, uses_grpc=False)
    _store(client, group, topics, {count.topic: count.has_position for count in counts}, risk)


def store_offsets_of_added_queues(client: Client, group: str, topics: Sequence[str]) -> None:
    """Do the same for a gRPC consumer, but leave the topics that are new to it to the broker."""
    counts = _count_and_log(client, group, topics, uses_grpc=True)
    grown = [count.topic for count in counts if count.has_position and count.stored]
    risk = "it can skip events in queues that were added while it was stopped"
    _store(client, group, grown, dict.fromkeys(grown, True), risk)


def _count_and_log(
    client: Client, group: str, topics: Sequence[str], *, uses_grpc: bool
) -> list[EarlierEvents]:
    """Count each topic separately, so that one that is denied or unreachable affects no other."""
    counts = []
    for topic in topics:
        counts += earlier_events(client, group, [topic], uses_grpc=uses_grpc)
    log_start_positions(group, counts)
    return counts


def _store(
    client: Client, group: str, topics: Sequence[str], has_position: Mapping[str, bool], risk: str
) -> None:
    """Store the missing offsets. ``has_position`` lacks the topics that could not be checked."""
    unreachable: set[str] = set()
    for topic in topics:
        try:
            route = client.route(topic)
        except RemotingError:
            continue  # the consumer reports it
        is_known = has_position.get(topic)
        if route.down and not is_known:
            is_known = None  # the group's offsets may be on the broker that is down
        for broker in (master for master in route.masters if master.name not in unreachable):
            try:
                for number in range(broker.read_queues):
                    _store_if_missing(
                        Queue(client, broker, topic, number), group, is_known=is_known
                    )
            except (RemotingError, ValueError) as error:
                if isinstance(error, RemotingError):
                    unreachable.add(broker.name)
                _logger.warning(
                    "cannot check the offsets of consumer group %s for topic %s on broker %s "
                    "(%s); %s",
                    group,
                    topic,
                    broker.host_and_port,
                    error,
                    risk,
                )


def _store_if_missing(queue: Queue, group: str, *, is_known: bool | None) -> None:
    def send(code: RequestCode, **fields: str) -> Response:
        fields |= {"consumerGroup": group, "topic": queue.topic, "queueId": str(queue.number)}
        return queue.client.request(queue.broker, code, fields)

    # Read the end first: it then precedes any event published after another member's start.
    end = send(RequestCode.GET_MAX_OFFSET)
    # A broker also offers 0 while a first message is in memory, but an added queue needs it stored.
    found = send(
        RequestCode.QUERY_CONSUMER_OFFSET, setZeroIfNotFound="false" if is_known else "true"
    )
    if found.code == 0:
        return
    if found.code != ResponseCode.QUERY_NOT_FOUND:
        raise ValueError(found.remark)
    if "offset" not in end.fields:
        advice = "; the account needs the Get permission" if end.is_denied else ""
        raise ValueError(end.remark + advice)
    if is_known is None:
        raise ValueError("cannot tell whether the group is new, because another broker failed")
    offset = "0" if is_known else end.fields["offset"]
    stored = send(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
    if stored.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
        # With autoCreateSubscriptionGroup, a pull creates the group, also through a proxy.
        send(RequestCode.PULL_MESSAGE, **pull_fields(group, int(offset)))
        stored = send(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=offset)
    if stored.code != 0:
        raise ValueError(stored.remark)
