"""Reads a queue by offset, without consuming it, and appends single messages."""

import time
import uuid
from collections.abc import Collection, Iterator, Mapping

import attrs

from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError, UnknownTopicError
from pragmatic_ddd_rocketmq_remoting.messages import (
    SHARDING_KEY,
    StoredMessage,
    decode_messages,
    encode_properties,
)
from pragmatic_ddd_rocketmq_remoting.protocol import (
    NO_MESSAGES,
    RequestCode,
    Response,
    ResponseCode,
    pull_fields,
    send_fields,
)
from pragmatic_ddd_rocketmq_remoting.routes import Broker

TOOLS_GROUP = "TOOLS_CONSUMER"  # exists on every broker; a pull in an unknown group would create it
RESET_REMARK = "OFFSET_RESET"

_POLL_SECONDS = 0.002


@attrs.frozen
class Queue:
    """One queue of a topic. Its methods raise ``RemotingError``."""

    client: Client
    broker: Broker
    topic: str
    number: int

    def __str__(self) -> str:
        return f"queue {self.number} of topic {self.topic} on {self.broker}"

    def offsets(self) -> range:
        """Return the offsets of the messages that are stored now."""
        start = self._offset(RequestCode.GET_MIN_OFFSET)
        return range(max(start, 0), self._offset(RequestCode.GET_MAX_OFFSET))

    def position_of(self, group: str, *, or_default: bool = False) -> int | None:
        """Return the next offset that a group consumes, or ``None`` if it has no position.

        With ``or_default``, return 0 if the broker would start the group at the first message.
        RocketMQ 4 always does that.
        """
        fields = {"consumerGroup": group, "setZeroIfNotFound": str(or_default).lower()}
        code, missing = RequestCode.QUERY_CONSUMER_OFFSET, ResponseCode.QUERY_NOT_FOUND
        response = self.client.call(self.broker, code, self._fields | fields, allowed=[missing])
        return None if response.code == missing else self._number(response, "offset")

    def store_position(self, group: str, offset: int) -> None:
        """Set the next offset that a group consumes."""
        fields = {"consumerGroup": group, "commitOffset": str(offset)}
        self.client.call(self.broker, RequestCode.UPDATE_CONSUMER_OFFSET, self._fields | fields)

    def read(
        self, offsets: range, tag: str = "*", *, group: str = TOOLS_GROUP
    ) -> Iterator[StoredMessage]:
        """Yield the messages at these offsets that have not expired since.

        The broker filters by the hash of ``tag``, so messages with other tags can match.
        """
        offset = offsets.start
        while offset < offsets.stop:
            response = self._pull(offset, tag, group)
            if response.remark == RESET_REMARK:  # announced once, in place of the messages
                response = self._pull(offset, tag, group)
            try:
                yield from (
                    message
                    for message in decode_messages(response.body)
                    if message.offset in offsets
                )
            except ValueError as error:
                raise RemotingError(f"cannot read {self} at offset {offset}: {error}") from error
            following = self._number(response, "nextBeginOffset")
            if following <= offset:
                raise RemotingError(f"cannot read {self} at offset {offset} ({response.error})")
            offset = following

    def misreads_offset_0(self, group: str) -> bool:
        """Return whether the broker sends something else in place of the message at offset 0.

        Once a broker's very first message has expired, RocketMQ 4 sends as many bytes from the
        beginning of its oldest file.
        """
        fields = self._fields | pull_fields(group, 0) | {"maxMsgNums": "1"}
        response = self.client.call(
            self.broker, RequestCode.PULL_MESSAGE, fields, allowed=NO_MESSAGES
        )
        try:
            return any(message.offset != 0 for message in decode_messages(response.body))
        except ValueError:
            return True

    def append(self, body: bytes, properties: Mapping[str, str]) -> None:
        """Store a message, and return when readers can see it."""
        response = self._send(body, properties, allowed=[ResponseCode.MESSAGE_ILLEGAL])
        if response.topic_type == "NORMAL":  # a proxy allows a sharding key only on FIFO topics
            response = self._send(body, {**properties, SHARDING_KEY: ""})
        elif response.code != ResponseCode.SUCCESS:
            raise RemotingError(f"cannot append to {self} ({response.error})")
        offset = self._number(response, "queueOffset")
        # The broker confirms what is in its log, and adds it to the queue in the background.
        deadline = time.monotonic() + self.client.timeout_seconds
        while self._offset(RequestCode.GET_MAX_OFFSET) <= offset:
            if time.monotonic() > deadline:
                raise RemotingError(f"a message is stored but not yet visible in {self}")
            time.sleep(_POLL_SECONDS)

    @property
    def _fields(self) -> dict[str, str]:
        return {"topic": self.topic, "queueId": str(self.number)}

    def _send(
        self, body: bytes, properties: Mapping[str, str], *, allowed: Collection[int] = ()
    ) -> Response:
        encoded = encode_properties({**properties, "UNIQ_KEY": uuid.uuid4().hex.upper()})
        fields = send_fields(self.topic, self.number, encoded, "pragmatic-ddd")
        return self.client.call(
            self.broker, RequestCode.SEND_MESSAGE, fields, body, allowed=allowed
        )

    def _offset(self, code: RequestCode) -> int:
        return self._number(self.client.call(self.broker, code, self._fields), "offset")

    def _pull(self, offset: int, tag: str, group: str) -> Response:
        fields = pull_fields(group, offset, tag=tag)
        return self.client.call(
            self.broker, RequestCode.PULL_MESSAGE, self._fields | fields, allowed=NO_MESSAGES
        )

    def _number(self, response: Response, name: str) -> int:
        try:
            return int(response.fields[name])
        except (KeyError, ValueError) as error:
            raise RemotingError(f"the response for {self} has no valid {name}") from error


def queues_of(client: Client, topic: str) -> list[Queue]:
    """Return all queues of a topic; none if it does not exist.

    Raises:
        RemotingError: No name server responded, or a broker is known to be down.
    """
    try:
        route = client.route(topic)
    except UnknownTopicError:
        client.broker_addresses()  # raises if it is unknown because all brokers have stopped
        return []
    if route.down:
        raise RemotingError(f"cannot read topic {topic}: broker {route.down[0]} is down")
    return [
        Queue(client, broker, topic, number)
        for broker in route.masters
        for number in range(max(broker.read_queues, broker.write_queues))
    ]
