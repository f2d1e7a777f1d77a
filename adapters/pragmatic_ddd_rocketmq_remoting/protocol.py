"""Encodes, signs and decodes the frames of the remoting protocol.

::

    4 bytes  length of the rest
    1 byte   format of the header: 0 is JSON, and 1 is binary
    3 bytes  length of the header
    header   request or response code, and named fields
    body
"""

import base64
import enum
import hmac
import io
import itertools
import json
import operator
import re
import secrets
import struct
import time
from collections.abc import Iterator, Mapping
from typing import Any, Final

import attrs

MAX_FRAME_BYTES: Final = 16 * 1024 * 1024  # the servers' own limit
NOT_ROCKETMQ: Final = "this is not a name server or broker"
TEMPLATE_TOPIC: Final = "TBW102"  # exists on brokers that have ever had autoCreateTopicEnable
NEW_TOPIC_QUEUES: Final = 4
FIRST_VERSION_5: Final = 412  # see Response.version

_VERSION = 401  # of RocketMQ 4.9; brokers do not send offset resets to a client of version 0
_MAX_REQUEST_ID = 1 << 31
_IS_RESPONSE = 1
_IS_ONE_WAY = 2
_JSON_HEADER = 0
_BINARY_HEADER = 1
_BINARY_HEAD = struct.Struct(">hxhii")  # code, language, version, request id, flags
_PULL_WAITS = 2
_PULL_HAS_FILTER = 4
_PULL_BATCH_SIZE = 32  # a broker's default maximum
_CHANNEL = b""  # used only by one vendor's cloud service
_TYPE_CONFLICT = re.compile(
    r"TopicMessageType validate failed, (?:the expected|topic) type is (\w+)"
)
_UNQUOTED_KEY = re.compile(rb'([{,]\s*)(\d+):(?=\s*["\d])')


class RequestCode(enum.IntEnum):
    """The requests in use, under RocketMQ's names."""

    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    GET_BROKER_CONFIG = 26
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    GET_CONSUMER_LIST_BY_GROUP = 38
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201
    RESET_CONSUMER_CLIENT_OFFSET = 220
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    GET_CONSUMER_RUNNING_INFO = 307


class ResponseCode(enum.IntEnum):
    """The responses that callers distinguish, under RocketMQ's names."""

    SUCCESS = 0
    SYSTEM_BUSY = 2
    REQUEST_CODE_NOT_SUPPORTED = 3
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13
    SERVICE_NOT_AVAILABLE = 14
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    PULL_NOT_FOUND = 19
    PULL_RETRY_IMMEDIATELY = 20
    PULL_OFFSET_MOVED = 21
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_GROUP_NOT_EXIST = 26


NO_MESSAGES: Final = (
    ResponseCode.PULL_NOT_FOUND,
    ResponseCode.PULL_RETRY_IMMEDIATELY,
    ResponseCode.PULL_OFFSET_MOVED,
)


@attrs.frozen
class Credentials:
    """A RocketMQ access key and its secret."""

    access_key: str
    secret_key: str = attrs.field(repr=False)

    def encoded(self) -> tuple[bytes, bytes, bytes]:
        """Return the native client's arguments: access key, secret and channel."""
        return self.access_key.encode(), self.secret_key.encode(), _CHANNEL


@attrs.frozen
class Response:
    """A server's response or, without a ``request_id``, its request to a consumer.

    Attributes:
        code: 0 for success.
        remark: The server's error message, if any.
        body: The content.
        fields: The header's named values.
        request_id: The id of the request that it responds to, if any.
        reply_id: Its own id, if it is a request that expects a response.
        version: The server's release, as an index in RocketMQ's ``MQVersion``; 0 if unknown.
    """

    code: int
    remark: str
    body: bytes = attrs.field(repr=False)
    fields: Mapping[str, str]
    request_id: int | None = None
    reply_id: int | None = None
    version: int = attrs.field(default=0, eq=False)

    @property
    def is_denied(self) -> bool:
        """Whether access was denied. ACL 1.0 reports that as a system error."""
        return self.code == ResponseCode.NO_PERMISSION or "AclException" in self.remark

    @property
    def lacks_permission(self) -> bool:
        """Whether the account was accepted, but its ACL does not allow the request."""
        # A failed login has the same code. ACL 1.0 appends a class name to the remark.
        return self.is_denied and "permission" in self.remark.partition(", org.")[0].lower()

    @property
    def topic_type(self) -> str | None:
        """The topic's type, if a proxy rejected a message of another type without storing it."""
        found = _TYPE_CONFLICT.match(self.remark)
        return found[1] if found and self.code == ResponseCode.MESSAGE_ILLEGAL else None

    @property
    def error(self) -> str:
        """The code and the remark's first line."""
        first_line = self.remark.partition("\n")[0]
        return f"code {self.code}: {first_line}"


def send_fields(topic: str, queue: int, properties: str, group: str) -> dict[str, str]:
    """Return the fields of a ``SEND_MESSAGE`` request, given its encoded properties."""
    return {
        "producerGroup": group,
        "topic": topic,
        "queueId": str(queue),
        "defaultTopic": TEMPLATE_TOPIC,
        "defaultTopicQueueNums": str(NEW_TOPIC_QUEUES),
        "sysFlag": "0",
        "flag": "0",
        "bornTimestamp": str(time.time_ns() // 1_000_000),
        "properties": properties,
    }


def pull_fields(
    group: str, offset: int, *, tag: str = "*", wait_seconds: int = 0
) -> dict[str, str]:
    """Return the fields of a ``PULL_MESSAGE`` request that commits nothing, except the queue."""
    return {
        "consumerGroup": group,
        "queueOffset": str(offset),
        "maxMsgNums": str(_PULL_BATCH_SIZE),
        "sysFlag": str(_PULL_HAS_FILTER | (_PULL_WAITS if wait_seconds else 0)),
        "commitOffset": "0",
        "suspendTimeoutMillis": str(wait_seconds * 1000),
        "subscription": tag,
        "subVersion": "0",
        "expressionType": "TAG",
    }


def request_ids() -> Iterator[int]:
    """Return an endless, thread-safe iterator of request ids.

    It starts at random, because before 5.1.4 a proxy forwards all clients' ids on one connection.
    """
    numbers = itertools.count(secrets.randbelow(_MAX_REQUEST_ID))
    return map(operator.mod, numbers, itertools.repeat(_MAX_REQUEST_ID))


def encode_request(
    code: int,
    fields: Mapping[str, str],
    body: bytes,
    credentials: Credentials | None,
    request_id: int = 1,
) -> bytes:
    """Return the frame of a request."""
    if credentials is not None:
        fields = _signed(fields, body, credentials)
    return _frame({"code": code, "opaque": request_id, "flag": 0, "extFields": fields}, body)


def encode_response(code: int, body: bytes, request_id: int) -> bytes:
    """Return the frame that responds to a broker's request."""
    return _frame({"code": code, "opaque": request_id, "flag": _IS_RESPONSE}, body)


def decode_response(frame: bytes) -> Response:
    """Parse a frame without its first four bytes, or raise ``ValueError``."""
    end = 4 + int.from_bytes(frame[1:4])
    if end > len(frame) or frame[0] not in (_JSON_HEADER, _BINARY_HEADER):
        raise ValueError(NOT_ROCKETMQ)
    header = _object(frame[4:end]) if frame[0] == _JSON_HEADER else _binary_header(frame[4:end])
    code = header.get("code")
    remark = header.get("remark") or ""
    fields = header.get("extFields") or {}
    version = header.get("version")
    if not isinstance(version, int):
        version = 0
    request_id = None
    reply_id = None
    match header:
        case {"opaque": int(number), "flag": int(flag)} if flag & _IS_RESPONSE:
            request_id = number
        case {"opaque": int(number), "flag": int(flag)} if not flag & _IS_ONE_WAY:
            reply_id = number
    if isinstance(code, int) and isinstance(remark, str) and isinstance(fields, dict):
        texts = {key: str(fields[key]) for key in fields}
        return Response(code, remark, frame[end:], texts, request_id, reply_id, version)
    raise ValueError(NOT_ROCKETMQ)


def decode_json(body: bytes) -> dict[str, Any]:
    """Parse a JSON body, whose numeric keys may lack quotes, or raise ``ValueError``."""
    return _object(_UNQUOTED_KEY.sub(rb'\1"\2":', body))


def _frame(header: Mapping[str, object], body: bytes) -> bytes:
    encoded = json.dumps({**header, "language": "PYTHON", "version": _VERSION}).encode()
    return struct.pack(">II", 4 + len(encoded) + len(body), len(encoded)) + encoded + body


def _binary_header(header: bytes) -> dict[str, Any]:
    """Parse the header of a server that runs with ``rocketmq.serialize.type=ROCKETMQ``."""
    stream = io.BytesIO(header)

    def read(size: int) -> bytes:
        content = stream.read(size)
        if len(content) < size:
            raise ValueError(NOT_ROCKETMQ)
        return content

    def read_text(length_bytes: int) -> str:
        return read(int.from_bytes(read(length_bytes))).decode(errors="replace")

    code, version, request_id, flag = _BINARY_HEAD.unpack(read(_BINARY_HEAD.size))
    remark = read_text(4)
    fields_bytes = int.from_bytes(read(4))
    end = stream.tell() + fields_bytes
    fields = {}
    while stream.tell() < end:
        name = read_text(2)
        fields[name] = read_text(4)
    return {
        "code": code,
        "version": version,
        "opaque": request_id,
        "flag": flag,
        "remark": remark,
        "extFields": fields,
    }


def _object(text: bytes) -> dict[str, Any]:
    try:
        found = json.loads(text)
    except (ValueError, RecursionError) as error:
        raise ValueError(NOT_ROCKETMQ) from error
    if isinstance(found, dict):
        return found
    raise ValueError(NOT_ROCKETMQ)


def _signed(fields: Mapping[str, str], body: bytes, credentials: Credentials) -> dict[str, str]:
    """Add the ACL signature: HMAC-SHA1 of the values, sorted by field name, and the body."""
    signed = {**fields, "AccessKey": credentials.access_key}
    content = "".join(value for _, value in sorted(signed.items())).encode() + body
    digest = hmac.digest(credentials.secret_key.encode(), content, "sha1")
    return {**signed, "Signature": base64.b64encode(digest).decode()}
