"""Stores where a new consumer group starts, before its first consumer joins.

For a queue without a stored offset, the native client looks up the end of the queue in the
background, some time after it has started. It would skip the events published until then.
"""

import logging
from collections.abc import Sequence

from pragmatic_ddd_rocketmq.remoting import Credentials, Response, request
from pragmatic_ddd_rocketmq.topology import NameServers, NoRouteError, fetch_route

_logger = logging.getLogger(__name__)

QUERY_CONSUMER_OFFSET = 14
_UPDATE_CONSUMER_OFFSET = 15
_GET_MAX_OFFSET = 30
_GET_SUBSCRIPTIONGROUP_CONFIG = 352
_QUERY_NOT_FOUND = 22
_SUBSCRIPTION_GROUP_NOT_EXIST = 26
_TIMEOUT_SECONDS = 3.0


def store_initial_offsets(
    name_servers: NameServers, group: str, topics: Sequence[str], credentials: Credentials | None
) -> None:
    """Store the current end of each queue for which the group has no offset. Never raises."""
    unreachable: set[tuple[str, int]] = set()
    for topic in topics:
        try:
            masters = fetch_route(name_servers, topic, credentials).masters
        except NoRouteError:
            continue  # ConsumerAccess reports it
        for address in masters.keys() - unreachable:
            try:
                for queue in range(masters[address]):
                    _store_if_missing(address, group, topic, queue, credentials)
            except (OSError, ValueError) as error:
                if isinstance(error, OSError):
                    unreachable.add(address)
                _logger.warning(
                    "cannot check the offsets of consumer group %s for topic %s on broker %s:%s "
                    "(%s); a new group can miss events that are published while it starts",
                    group,
                    topic,
                    *address,
                    error,
                )


def _store_if_missing(
    address: tuple[str, int], group: str, topic: str, queue: int, credentials: Credentials | None
) -> None:
    def send(code: int, **fields: str) -> Response:
        fields |= {"consumerGroup": group, "topic": topic, "queueId": str(queue)}
        return request(
            address, code, fields, timeout_seconds=_TIMEOUT_SECONDS, credentials=credentials
        )

    # Read the end first: it then precedes any event published after another member's start.
    end = send(_GET_MAX_OFFSET)
    found = send(QUERY_CONSUMER_OFFSET)
    if found.code == 0:
        return
    if found.code != _QUERY_NOT_FOUND:
        raise ValueError(found.remark)
    if "offset" not in end.fields:
        raise ValueError(end.remark)
    stored = send(_UPDATE_CONSUMER_OFFSET, commitOffset=end.fields["offset"])
    if stored.code == _SUBSCRIPTION_GROUP_NOT_EXIST:
        # With autoCreateSubscriptionGroup, a lookup creates the group, as joining it would.
        lookup = send(_GET_SUBSCRIPTIONGROUP_CONFIG, group=group)
        if lookup.code != 0:
            raise ValueError(lookup.remark)
        stored = send(_UPDATE_CONSUMER_OFFSET, commitOffset=end.fields["offset"])
    if stored.code != 0:
        raise ValueError(stored.remark)
