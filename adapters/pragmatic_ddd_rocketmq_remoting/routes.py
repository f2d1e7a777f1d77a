"""The addresses of name servers, and the brokers and routes that they report."""

import re
from collections.abc import Mapping, Sequence
from typing import Any, Self

import attrs

from pragmatic_ddd.application.inputs.arguments import (
    check_type,
    may_hold_credentials,
    redacted_address,
)
from pragmatic_ddd_rocketmq_remoting.connection import Address
from pragmatic_ddd_rocketmq_remoting.protocol import decode_json

_ADDRESS = re.compile(r"([A-Za-z0-9](?:[A-Za-z0-9._-]*[A-Za-z0-9])?):(\d{1,5})")
_BROKER_ADDRESS = re.compile(rb'"?\d+"?\s*:\s*"([^"]+:\d+)"')
_MAX_PORT = 65535
_WRITABLE = 2
_READABLE = 4
_MASTER = "0"


@attrs.frozen
class NameServers:
    """The addresses of a cluster's name servers. Equality ignores their order."""

    addresses: tuple[Address, ...] = attrs.field(eq=frozenset)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``host:port`` pairs separated by commas or semicolons, or raise ``ValueError``."""
        if may_hold_credentials(text):  # as a whole, because a password may contain semicolons
            raise ValueError(f"{redacted_address(text)} is not host:port")
        addresses = []
        for part in filter(None, (part.strip() for part in re.split("[,;]", text))):
            found = _ADDRESS.fullmatch(part)
            if found is None or not 0 < int(found[2]) <= _MAX_PORT:
                raise ValueError(f"{part!r} is not host:port")
            addresses.append((found[1], int(found[2])))
        if not addresses:
            raise ValueError("expected host:port, or several separated by commas or semicolons")
        return cls(tuple(addresses))

    def __str__(self) -> str:
        return ";".join(f"{host}:{port}" for host, port in self.addresses)


def is_name_servers(_: object, attribute: "attrs.Attribute[Any]", value: str) -> None:
    """Validate that an attrs field lists name servers."""
    check_type(attribute.name, value, str)
    try:
        NameServers.parse(value)
    except ValueError as error:
        raise ValueError(f"{attribute.name} = {redacted_address(value)}: {error}") from error


@attrs.frozen(kw_only=True)
class Broker:
    """A live master, its queues of one topic, and the addresses of its live replicas."""

    name: str
    address: Address
    read_queues: int
    write_queues: int
    is_readable: bool
    replicas: tuple[Address, ...] = ()
    # Unlike write_queues, it is not 0 while the topic is read-only.
    configured_write_queues: int = attrs.field(default=0, eq=False)

    def __str__(self) -> str:
        return f"broker {self.name} at {self.host_and_port}"

    @property
    def host_and_port(self) -> str:
        """The address as text."""
        return f"{self.address[0]}:{self.address[1]}"


@attrs.frozen(kw_only=True)
class Route:
    """The brokers of a topic.

    Attributes:
        queues: The number of writable queues by broker name, in the order in which producers hash.
        is_pinned: Whether ``queues`` stays the same when a broker stops.
        masters: The live masters.
        down: The names of brokers without a live master. A stopped broker is known only if it has
            a live replica or the topic is pinned to it.
        read_queues: The number of readable queues by broker name, with or without a live master.
        lacks_pin: Whether the topic certainly spans several brokers without a pin. A proxy's route
            never shows that, because it omits pins.
        is_template: Whether no live broker has the topic, and these would create it.
    """

    queues: Mapping[str, int]
    is_pinned: bool
    masters: Sequence[Broker]
    down: Sequence[str]
    read_queues: Mapping[str, int]
    lacks_pin: bool
    is_template: bool = False

    @property
    def may_hide_pin(self) -> bool:
        """Whether several brokers share an address, as in a proxy's routes, which omit pins."""
        return len({broker.address for broker in self.masters}) < len(self.masters)


def parse_route(body: bytes) -> Route:
    """Parse a name server's route, or raise ``ValueError``."""
    try:
        return _route(decode_json(body))
    except (AttributeError, KeyError, OverflowError, TypeError) as error:
        raise ValueError(f"invalid route ({error!r})") from error


def parse_broker_addresses(body: bytes) -> list[str]:
    """Return the ``host:port`` of each broker in a name server's cluster information."""
    table = body[body.find(b'"brokerAddrTable"') :]
    return sorted({address.decode(errors="replace") for address in _BROKER_ADDRESS.findall(table)})


def replica_addresses(addresses: Mapping[str, str]) -> tuple[Address, ...]:
    """Return the replicas among a broker's addresses by id, or raise ``ValueError``."""
    return tuple(_address(text) for key, text in sorted(addresses.items()) if key != _MASTER)


def _bounded(value: str | int) -> int:
    """Parse a port or a queue count."""
    number = int(value)
    if not 0 <= number <= _MAX_PORT:
        raise ValueError(f"invalid route (expected 0 to {_MAX_PORT}, got {number})")
    return number


def _address(text: str) -> Address:
    host, _, port = text.rpartition(":")
    return host, _bounded(port)


def _route(data: Mapping[str, Any]) -> Route:
    queues = {str(queue["brokerName"]): queue for queue in data["queueDatas"]}
    if pinned := data.get("orderTopicConf"):
        counts = [pair.split(":") for pair in pinned.split(";") if pair]
    else:
        counts = sorted(
            (name, queue["writeQueueNums"])
            for name, queue in queues.items()
            if queue["perm"] & _WRITABLE
        )
    masters = {}
    for broker in data["brokerDatas"]:
        name = broker["brokerName"]
        addresses = broker["brokerAddrs"]
        if addresses.get(_MASTER) and name in queues:
            permission = queues[name]["perm"]
            masters[name] = Broker(
                name=name,
                address=_address(addresses[_MASTER]),
                read_queues=int(queues[name]["readQueueNums"]),
                write_queues=int(queues[name]["writeQueueNums"]) if permission & _WRITABLE else 0,
                configured_write_queues=int(queues[name]["writeQueueNums"]),
                is_readable=bool(permission & _READABLE),
                replicas=replica_addresses(addresses),
            )
    writable = {name: _bounded(count) for name, count in counts}
    # A proxy lists its own address for every broker.
    is_from_name_server = len({broker.address for broker in masters.values()}) > 1
    return Route(
        queues=writable,
        is_pinned=bool(pinned),
        lacks_pin=len(writable) > 1 and not pinned and is_from_name_server,
        masters=[masters[name] for name in sorted(masters)],
        down=sorted({*queues, *writable} - masters.keys()),
        read_queues={
            name: _bounded(entry["readQueueNums"])
            for name, entry in queues.items()
            if entry["perm"] & _READABLE
        },
    )
