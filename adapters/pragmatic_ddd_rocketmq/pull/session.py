"""The requests that a member of a consumer group exchanges with one broker."""

import json
import re
import time
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Final

import attrs

from pragmatic_ddd_rocketmq.pull.channel import Channel
from pragmatic_ddd_rocketmq_remoting.events import QueueName
from pragmatic_ddd_rocketmq_remoting.protocol import (
    RequestCode,
    Response,
    ResponseCode,
    decode_json,
    pull_fields,
)

LONG_POLL_SECONDS: Final = 15

_CONSUME_TYPE = "CONSUME_PASSIVELY"  # that of Java's and librocketmq's push consumers
# Java's format is not JSON, because its keys are objects. With `mqadmin -c`, it is a list.
_RESET_ENTRY = re.compile(rb'(\{[^{}]*"queueId"[^{}]*\})(?::(\d+)(?=[,}]))?')


class RequestRejectedError(Exception):
    """The broker responded with an error. The connection is still usable.

    Attributes:
        is_denied: Whether the account or its permissions are the cause.
    """

    def __init__(self, request: RequestCode, response: Response) -> None:
        self.is_denied = response.is_denied
        advice = ""
        if response.is_denied:
            advice = (
                "; check rocketmq.access-key, rocketmq.secret-key and the account's SUB "
                "permission for the topics and the group"
            )
        elif response.code == ResponseCode.SUBSCRIPTION_GROUP_NOT_EXIST or (
            request is RequestCode.GET_CONSUMER_LIST_BY_GROUP
            and response.code != ResponseCode.SYSTEM_BUSY
        ):
            advice = "; if the group does not exist, run `pragmatic-ddd topics create`"
        verb = "denied" if response.is_denied else "rejected"
        super().__init__(f"the broker {verb} {request.name} ({response.error}){advice}")


@attrs.frozen(kw_only=True)
class Member:
    """A consumer's identity in its group, and the topics that it reads."""

    id: str
    group: str
    topics: Sequence[str]
    started_at_ms: int = attrs.field(factory=lambda: time.time_ns() // 1_000_000)


@attrs.frozen
class GroupSession:
    """One connection of a member. Membership ends with it, but locks outlast it.

    Its methods raise ``RequestRejectedError``, and the errors of ``Channel``.
    """

    member: Member
    channel: Channel

    def send_heartbeat(self) -> None:
        """Join the group, or stay in it."""
        subscriptions = [
            {"topic": topic, "subString": "*", "expressionType": "TAG", "subVersion": 0}
            for topic in self.member.topics
        ]
        consumer = {
            "groupName": self.member.group,
            "consumeType": _CONSUME_TYPE,
            "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET",
            "subscriptionDataSet": subscriptions,
        }
        body = {"clientID": self.member.id, "consumerDataSet": [consumer]}
        self._call(RequestCode.HEART_BEAT, {}, body)

    def leave(self) -> None:
        """Leave the group. The session can still renew locks and commit."""
        self._call(RequestCode.UNREGISTER_CLIENT, {"clientID": self.member.id})

    def members(self) -> list[str]:
        """Return the ids of the group's members."""
        response = self._call(RequestCode.GET_CONSUMER_LIST_BY_GROUP, {})
        return [str(member) for member in _list_in(response, "consumerIdList")]

    def lock(self, queues: Collection[QueueName]) -> set[QueueName]:
        """Take or renew locks, and return those that were granted."""
        if not queues:
            return set()
        response = self._call(RequestCode.LOCK_BATCH_MQ, {}, self._lock_body(queues))
        return {_queue_name(entry) for entry in _list_in(response, "lockOKMQSet")}

    def unlock(self, queues: Collection[QueueName]) -> None:
        """Release locks. The broker ignores those of other members."""
        if queues:
            self._call(RequestCode.UNLOCK_BATCH_MQ, {}, self._lock_body(queues))

    def stored_offset(self, queue: QueueName) -> int | None:
        """Return the next offset that the group has to handle, if the broker has one."""
        fields = _queue_fields(queue) | {"setZeroIfNotFound": "false"}
        missing = ResponseCode.QUERY_NOT_FOUND
        response = self._call(RequestCode.QUERY_CONSUMER_OFFSET, fields, allowed=[missing])
        return None if response.code == missing else offset_in(response, "offset")

    def commit(self, queue: QueueName, offset: int) -> None:
        """Store the next offset that the group has to handle."""
        fields = _queue_fields(queue) | {"commitOffset": str(offset)}
        self._call(RequestCode.UPDATE_CONSUMER_OFFSET, fields)

    def start_pull(self, queue: QueueName, offset: int, *, waits: bool) -> int:
        """Ask for the messages from an offset, and return the id of the request."""
        wait_seconds = LONG_POLL_SECONDS if waits else 0
        fields = pull_fields(self.member.group, offset, wait_seconds=wait_seconds)
        return self.channel.send(RequestCode.PULL_MESSAGE, _queue_fields(queue) | fields)

    def send_running_info(self, request: Response, offsets: Mapping[QueueName, int]) -> None:
        """Tell ``mqadmin`` which queues of this broker the member reads, and their offsets."""
        properties = {
            "PROP_CONSUMEORDERLY": "true",
            "PROP_CONSUME_TYPE": _CONSUME_TYPE,
            "PROP_CONSUMER_START_TIMESTAMP": str(self.member.started_at_ms),
        }
        # This is not JSON, because the keys of the table are objects.
        table = ",".join(
            f'{json.dumps(_queue_entry(queue))}:{{"locked":true,"commitOffset":{offset}}}'
            for queue, offset in offsets.items()
        )
        body = f'{{"mqTable":{{{table}}},"properties":{json.dumps(properties)}}}'
        self.channel.respond(request, ResponseCode.SUCCESS, body.encode())

    def _lock_body(self, queues: Collection[QueueName]) -> dict[str, object]:
        entries = [_queue_entry(queue) for queue in queues]
        return {"consumerGroup": self.member.group, "clientId": self.member.id, "mqSet": entries}

    def _call(
        self,
        code: RequestCode,
        fields: Mapping[str, str],
        body: Mapping[str, object] | None = None,
        *,
        allowed: Collection[int] = (),
    ) -> Response:
        encoded = b"" if body is None else json.dumps(body).encode()
        response = self.channel.call(code, {"consumerGroup": self.member.group, **fields}, encoded)
        if response.code != ResponseCode.SUCCESS and response.code not in allowed:
            raise RequestRejectedError(code, response)
        return response


def offset_in(response: Response, field: str) -> int:
    """Return an offset from a response's header, or raise ``ValueError``."""
    return _offset(response.fields.get(field, ""))


def parse_reset(body: bytes) -> dict[QueueName, int]:
    """Return the new offsets in a broker's reset request, or raise ``ValueError``."""
    offsets = {}
    for key, value in _RESET_ENTRY.findall(body):
        entry = decode_json(key)
        offsets[_queue_name(entry)] = _offset(str(entry.get("offset", value.decode())))
    return offsets


def _offset(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,18}", text):
        raise ValueError(f"expected an offset, got {text[:40]!r}")
    return int(text)


def _queue_fields(queue: QueueName) -> dict[str, str]:
    return {"topic": queue.topic, "queueId": str(queue.number)}


def _queue_entry(queue: QueueName) -> dict[str, object]:
    return {"brokerName": queue.broker, "queueId": queue.number, "topic": queue.topic}


def _queue_name(entry: object) -> QueueName:
    match entry:
        case {"topic": str(topic), "brokerName": str(broker), "queueId": int(number)}:
            return QueueName(topic, broker, number)
    raise ValueError("expected a queue with a topic, a brokerName and a queueId")


def _list_in(response: Response, name: str) -> list[Any]:
    entries = decode_json(response.body).get(name)
    if isinstance(entries, list):
        return entries
    raise ValueError(f"expected a response with the list {name}")
