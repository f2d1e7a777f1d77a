"""Stores where a new consumer group starts, before its first consumer joins.

A member gets a queue some time after it has started. If it looked up the end of the queue only
then, as the native client does, it would skip the events published in between.

A queue that the broker starts at its first message is left alone; see ``start_positions``.
"""

import logging
from collections.abc import Sequence

from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError
from pragmatic_ddd_rocketmq_remoting.protocol import (
    RequestCode,
    Response,
    ResponseCode,
    pull_fields,
)
from pragmatic_ddd_rocketmq_remoting.routes import Broker
from pragmatic_ddd_rocketmq_remoting.start_positions import log_start_positions

_logger = logging.getLogger(__name__)


def store_initial_offsets(client: Client, group: str, topics: Sequence[str], *, risk: str) -> None:
    """Store the current end of each queue for which the group has no offset.

    A failure is only logged, with ``risk`` as its consequence.
    """
    log_start_positions(client, group, topics, uses_grpc=False)
    unreachable: set[str] = set()
    for topic in topics:
        try:
            masters = client.route(topic).masters
        except RemotingError:
            continue  # the consumer reports it
        for broker in (each for each in masters if each.name not in unreachable):
            try:
                for queue in range(broker.read_queues):
                    _store_if_missing(client, broker, group, topic, queue)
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


def _store_if_missing(client: Client, broker: Broker, group: str, topic: str, queue: int) -> None:
    def send(code: RequestCode, **fields: str) -> Response:
        fields |= {"consumerGroup": group, "topic": topic, "queueId": str(queue)}
        return client.request(broker, code, fields)

    # Read the end first: it then precedes any event published after another member's start.
    end = send(RequestCode.GET_MAX_OFFSET)
    found = send(RequestCode.QUERY_CONSUMER_OFFSET)
    if found.code == 0:
        return
    if found.code != ResponseCode.QUERY_NOT_FOUND:
        raise ValueError(found.remark)
    if "offset" not in end.fields:
        advice = "; the account needs the Get permission" if end.is_denied else ""
        raise ValueError(end.remark + advice)
    stored = send(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=end.fields["offset"])
    if stored.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST:
        # With autoCreateSubscriptionGroup, a pull creates the group, also through a proxy.
        send(RequestCode.PULL_MESSAGE, **pull_fields(group, int(end.fields["offset"])))
        stored = send(RequestCode.UPDATE_CONSUMER_OFFSET, commitOffset=end.fields["offset"])
    if stored.code != 0:
        raise ValueError(stored.remark)
