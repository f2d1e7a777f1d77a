"""Creates missing topics and groups for ``pragmatic-ddd topics create``.

RocketMQ's request creates or overwrites, so it is sent only for what a broker's own table lacks.
The name servers' routes can be out of date, and are not used for that decision.
"""

import contextlib
import enum
import functools
import json
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.topic_setup import (
    FaultyTopic,
    SetupResult,
    SetupStatus,
    TopicOptions,
)
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_rocketmq_remoting.client import Client, RemotingError, UnknownTopicError
from pragmatic_ddd_rocketmq_remoting.connection import Address, request
from pragmatic_ddd_rocketmq_remoting.protocol import Response, ResponseCode, decode_json
from pragmatic_ddd_rocketmq_remoting.replication import FIXED_RELEASE, faulty_releases
from pragmatic_ddd_rocketmq_remoting.routes import NameServers, replica_addresses
from pragmatic_ddd_rocketmq_remoting.settings import GROUP_OPTIONS, GROUP_RETRY_LIMIT

_logger = get_logger(__name__)

_QUEUES = 8
_MIN_TIMEOUT_SECONDS = 15.0  # a broker writes its tables and registers before it responds
_MASTER = "0"
_WRITABLE = 2
_PINS = "ORDER_TOPIC_CONFIG"


class _UnreachableError(RemotingError):
    """A server has sent no valid response."""


class _Request(enum.IntEnum):
    UPDATE_AND_CREATE_TOPIC = 17
    GET_ALL_TOPIC_CONFIG = 21
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201


@attrs.frozen
class _Topic:
    """A topic on one broker. RocketMQ 4 has no types."""

    read_queues: int
    write_queues: int
    permission: int
    type: str | None

    @property
    def is_writable(self) -> bool:
        return bool(self.permission & _WRITABLE and self.write_queues)


@attrs.frozen
class _Fault:
    """Why an application cannot use an existing topic."""

    problem: str
    fix: str = ""
    blocks_reading: bool = False

    def result(self, topic: str, layout: str) -> FaultyTopic:
        description = f"{layout}; {self.problem}"
        detail = f"{description}; {self.fix}" if self.fix else description
        return FaultyTopic(
            "topic", topic, SetupStatus.FAILED, detail, description, self.blocks_reading
        )


@attrs.frozen
class _Master:
    """A broker's topics, and whether each of its groups is orderly.

    Attributes:
        faulty_release: Its release, or that of a replica, if that cannot copy typed topics.
    """

    name: str
    cluster: str
    address: Address
    topics: dict[str, _Topic]
    groups: Mapping[str, bool]
    faulty_release: str | None


def create_topics(
    client: Client,
    types: Mapping[str, str],
    group: str | None,
    options: TopicOptions,
    *,
    uses_proxy: bool,
) -> list[SetupResult]:
    """Create the missing topics, and the group on every broker of the topics' clusters.

    Args:
        client: The connection settings.
        types: The message type of each topic. On a release whose replicas cannot copy typed
            topics, it is set only if the client needs it.
        group: The consumer group, if any.
        options: The layout of new topics.
        uses_proxy: Whether existing topics must have these types, and the group must be orderly.

    Raises:
        ConfigurationError: The options do not fit the cluster. Nothing was created.
        RemotingError: A broker or every name server is unreachable, or a server's tables cannot
            be read. Nothing was created.
    """
    if options.replication is not None:
        problem = "replication applies only to Kafka: RocketMQ replicates whole brokers"
        raise ConfigurationError([problem])
    client = attrs.evolve(client, timeout_seconds=max(client.timeout_seconds, _MIN_TIMEOUT_SECONDS))
    broker_lists = _broker_lists(client)
    unreachable = [
        address for address in client.name_servers.addresses if address not in broker_lists
    ]
    client = attrs.evolve(client, name_servers=NameServers(tuple(broker_lists)))
    addresses = _master_addresses(client, broker_lists.values())
    masters = {name: _read(client, name, *at) for name, at in addresses.items()}
    setup = _Setup(client, masters, options, uses_proxy, unreachable)
    setup.check_broker_names(types)
    results = [setup.topic(name, kind) for name, kind in types.items()]
    return results if group is None else [*results, setup.group(group, types)]


@attrs.frozen
class _Setup:
    client: Client
    masters: Mapping[str, _Master]
    options: TopicOptions
    uses_proxy: bool
    unreachable_name_servers: Collection[Address]

    def check_broker_names(self, topics: Collection[str]) -> None:
        live = ", ".join(self.masters)
        if unknown := [name for name in self.options.broker_names if name not in self.masters]:
            problem = f"broker {unknown[0]} is not running; the name servers know {live}"
            raise ConfigurationError([problem])
        is_ambiguous = len(self.masters) > 1 and not self.options.broker_names
        if is_ambiguous and not all(map(self._holders, topics)):
            problem = (
                f"the cluster has several brokers ({live}): choose those that hold new topics with "
                f"--broker-name (broker_names in Python)"
            )
            raise ConfigurationError([problem])

    def topic(self, name: str, kind: str) -> SetupResult:
        try:
            return self._topic(name, kind)
        except RemotingError as error:
            return SetupResult("topic", name, SetupStatus.FAILED, str(error))

    def group(self, name: str, topics: Collection[str]) -> SetupResult:
        try:
            return SetupResult("group", name, *self._group(name, topics))
        except RemotingError as error:
            return SetupResult("group", name, SetupStatus.FAILED, str(error))

    @property
    def _created(self) -> SetupStatus:
        return SetupStatus.MISSING if self.options.dry_run else SetupStatus.CREATED

    def _holders(self, topic: str) -> dict[str, _Topic]:
        return {
            name: master.topics[topic]
            for name, master in self.masters.items()
            if topic in master.topics
        }

    def _topic(self, name: str, kind: str) -> SetupResult:
        result = functools.partial(SetupResult, "topic", name)
        holders = self._holders(name)
        # A pin outlives its brokers, and fixes the layout even if an earlier run was interrupted.
        pin = self._pin_of(name)
        if down := sorted(pin.keys() - self.masters.keys()):
            problem = f"it is pinned to broker {down[0]}, which is not running"
            return result(SetupStatus.FAILED, problem)
        closed = [broker for broker, held in holders.items() if not held.is_writable]
        layout = pin or {at: held.write_queues for at, held in holders.items() if held.is_writable}
        if holders and not layout:
            problem = f"not writable on {', '.join(closed)}, so events wait"
            return result(SetupStatus.DIFFERS, problem)
        if not layout:
            brokers = self.options.broker_names or self.masters
            layout = dict.fromkeys(brokers, self.options.queues or _QUEUES)
        missing = {broker: count for broker, count in layout.items() if broker not in holders}
        needs_new_pin = not pin and bool(missing) and len(layout) > 1
        if needs_new_pin and self.unreachable_name_servers:
            # Once it is back, it would serve routes without the pin, which can reorder events.
            name_servers = NameServers(tuple(self.unreachable_name_servers))
            return result(
                SetupStatus.FAILED,
                f"not created, because name server {name_servers} is unreachable and would miss "
                f"the pin: start it, or remove it from the list",
            )
        if pin or needs_new_pin:
            pin = layout
            self._pin(name, pin)  # first, so that no producer hashes over part of the queues
        new_type, type_note = self._new_type(kind, missing)
        for broker, count in missing.items():
            self._create(self.masters[broker], name, count, new_type)
        detail = "queues: " + ", ".join(f"{count} on {broker}" for broker, count in layout.items())
        detail += ", pinned" if pin else ""
        detail += f"; not writable on {', '.join(closed)}" if closed else ""
        detail += f"; {type_note}" if type_note else ""
        if fault := self._wrong_type(name, kind, holders) or _wrong_queues(holders, pin):
            return fault.result(name, detail)
        if pin and not (missing and self.options.dry_run) and not self._is_pin_served(name):
            fix = "set orderMessageEnable=true on all of them"
            return _Fault("a name server ignores the pin", fix).result(name, detail)
        differences = self._differences(layout)
        if len(layout) > 1 and not pin:
            differences.append("not pinned, so a stopped broker reorders events")
        status = SetupStatus.DIFFERS if differences else SetupStatus.EXISTS
        return result(self._created if missing else status, "; ".join([detail, *differences]))

    def _new_type(self, kind: str, brokers: Collection[str]) -> tuple[str | None, str]:
        """Return the type to set on these brokers, if any, and a note for the result."""
        releases = (self.masters[broker].faulty_release for broker in brokers)
        release = next(filter(None, releases), None)
        if release is None:
            return kind, ""
        defect = f"a replica of RocketMQ {release} loses its topics if one has a message type"
        if self.uses_proxy and kind != "NORMAL":  # a topic without a type counts as NORMAL
            return kind, (
                f"type {kind}, which gRPC needs, but {defect}: upgrade to {FIXED_RELEASE} or later "
                f"before you rely on a failover"
            )
        limit = "" if kind == "NORMAL" else f"; gRPC clients would need type {kind}"
        return None, f"no type, because {defect}{limit}"

    def _differences(self, layout: Mapping[str, int]) -> list[str]:
        wanted = []
        if self.options.queues is not None and set(layout.values()) != {self.options.queues}:
            wanted.append(f"changed to {self.options.queues}")
        if self.options.broker_names and set(self.options.broker_names) != layout.keys():
            wanted.append(f"moved to {', '.join(self.options.broker_names)}")
        return [f"not {change}, which would reorder events" for change in wanted]

    def _wrong_type(self, name: str, kind: str, holders: Mapping[str, _Topic]) -> _Fault | None:
        for broker, found in holders.items() if self.uses_proxy else ():
            # A MIXED topic accepts every type. NORMAL is for a foreign topic, which may be FIFO.
            if found.type not in {None, kind, "MIXED"} and (kind, found.type) != ("NORMAL", "FIFO"):
                return _Fault(
                    f"it has type {found.type}, but needs {kind}",
                    "if no other client needs that type, run: "
                    f"{self._mqadmin('updateTopic', broker)} -t {name} "
                    f"-r {found.read_queues} -w {found.write_queues} -p {found.permission} "
                    f"-a +message.type={kind}",
                )
        return None

    def _create(self, master: _Master, name: str, queues: int, kind: str | None) -> None:
        fields = {
            "topic": name,
            "defaultTopic": "TBW102",
            "readQueueNums": str(queues),
            "writeQueueNums": str(queues),
            "perm": "6",
            "topicFilterType": "SINGLE_TAG",
            "topicSysFlag": "0",
            "order": "false",  # brokers derive it from the pin
        }
        if kind is not None:
            fields["attributes"] = f"+message.type={kind}"  # RocketMQ 4 ignores it
        if not self.options.dry_run:
            _call(self.client, master.address, _Request.UPDATE_AND_CREATE_TOPIC, fields)
        master.topics[name] = _Topic(queues, queues, 6, kind)

    def _pin_of(self, topic: str) -> dict[str, int]:
        for address in self.client.name_servers.addresses:
            if text := self._stored_pin(address, topic):
                try:
                    pairs = (pair.split(":") for pair in text.split(";") if pair)
                    return {broker: int(count) for broker, count in pairs}
                except ValueError:
                    raise RemotingError(f"invalid pin {text!r}: expected broker:count") from None
        return {}

    def _pin(self, topic: str, layout: Mapping[str, int]) -> None:
        value = ";".join(f"{broker}:{count}" for broker, count in layout.items())
        fields = {"namespace": _PINS, "key": topic, "value": value}
        for address in () if self.options.dry_run else self.client.name_servers.addresses:
            if not self._stored_pin(address, topic):  # each name server has its own copy
                _call(self.client, address, _Request.PUT_KV_CONFIG, fields)

    def _stored_pin(self, name_server: Address, topic: str) -> str | None:
        fields = {"namespace": _PINS, "key": topic}
        return _call(self.client, name_server, _Request.GET_KV_CONFIG, fields).fields.get("value")

    def _is_pin_served(self, topic: str) -> bool:
        routes = []
        for address in self.client.name_servers.addresses:
            client = attrs.evolve(self.client, name_servers=NameServers((address,)))
            with contextlib.suppress(UnknownTopicError):  # it has just restarted
                routes.append(client.route(topic))
        return all(route.is_pinned for route in routes or [self.client.route(topic)])

    def _group(self, name: str, topics: Collection[str]) -> tuple[SetupStatus, str]:
        # A proxy reads a group's settings from any broker of its cluster, whatever the topic.
        clusters = {
            self.masters[broker].cluster for topic in topics for broker in self._holders(topic)
        }
        masters = [master for master in self.masters.values() if master.cluster in clusters]
        if not masters:
            return SetupStatus.FAILED, "not created, because none of its topics exists"
        missing = [master for master in masters if name not in master.groups]
        settings = {"consumeMessageOrderly": True, "retryMaxTimes": GROUP_RETRY_LIMIT}
        body = json.dumps({"groupName": name, **settings}).encode()
        for master in () if self.options.dry_run else missing:
            _call(
                self.client, master.address, _Request.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, {}, body
            )
        for master in masters:
            if self.uses_proxy and master.groups.get(name) is False:
                fix = f"{self._mqadmin('updateSubGroup', master.name)} -g {name} {GROUP_OPTIONS}"
                return SetupStatus.FAILED, f"it is not orderly on {master.name}; run: {fix}"
        status = self._created if missing else SetupStatus.EXISTS
        return status, f"on {', '.join(master.name for master in masters)}"

    def _mqadmin(self, command: str, broker: str) -> str:
        host, port = self.masters[broker].address
        return f"mqadmin {command} -n '{self.client.name_servers}' -b {host}:{port}"


def _wrong_queues(holders: Mapping[str, _Topic], pin: Mapping[str, int]) -> _Fault | None:
    for broker, found in holders.items():
        if pin.get(broker, 0) > found.write_queues:
            return _Fault(
                f"the pin lists {pin[broker]} queues on {broker}, which has {found.write_queues}"
            )
        written = pin.get(broker, 0) if pin else found.write_queues
        if found.is_writable and found.read_queues < written:
            return _Fault(
                f"only {found.read_queues} of {written} queues on {broker} are read, so consumers "
                "miss events",
                "raise the read queue count with mqadmin updateTopic",
                blocks_reading=True,
            )
    return None


def _broker_lists(client: Client) -> dict[Address, bytes]:
    """Return the list of brokers from each name server that responds.

    Every name server is asked: a broker that one of them does not know could hold a topic.
    """
    found = {}
    problems = []
    for address in client.name_servers.addresses:
        try:
            found[address] = _call(client, address, _Request.GET_BROKER_CLUSTER_INFO, {}).body
        except _UnreachableError as error:
            problems.append(str(error))
    if not found:
        raise RemotingError("; ".join(problems))
    for problem in problems:
        _logger.warning("continuing with the other name servers: %s", problem)
    return found


def _master_addresses(
    client: Client, broker_lists: Iterable[bytes]
) -> dict[str, tuple[str, Address, set[Address]]]:
    """Return each broker's cluster, master and replicas."""
    found: dict[str, str | None] = {}
    clusters: dict[str, str] = {}
    replicas: dict[str, set[Address]] = {}
    try:
        for cluster in map(decode_json, broker_lists):
            for name, broker in cluster["brokerAddrTable"].items():
                clusters[name] = broker["cluster"]
                found[name] = found.get(name) or broker["brokerAddrs"].get(_MASTER)
                replicas.setdefault(name, set()).update(replica_addresses(broker["brokerAddrs"]))
        masters = {name: (at or "").rpartition(":") for name, at in sorted(found.items())}
        addresses = {name: (host, int(port)) for name, (host, _, port) in masters.items() if host}
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise RemotingError(f"{client.name_servers} sent an invalid list of brokers") from error
    if not found:
        raise RemotingError(f"name server {client.name_servers} knows no broker; start one")
    if down := sorted(found.keys() - addresses.keys()):
        raise RemotingError(f"the master of broker {down[0]} is down and may hold topics; start it")
    return {name: (clusters[name], address, replicas[name]) for name, address in addresses.items()}


def _read(
    client: Client, name: str, cluster: str, address: Address, replicas: Collection[Address]
) -> _Master:
    releases = (release for _, release in faulty_releases(client, [address, *replicas]))
    faulty_release = next(releases, None)
    topics = _call(client, address, _Request.GET_ALL_TOPIC_CONFIG, {})
    groups = _call(client, address, _Request.GET_ALL_SUBSCRIPTIONGROUP_CONFIG, {})
    try:
        topic_table = decode_json(topics.body)["topicConfigTable"]
        group_table = decode_json(groups.body)["subscriptionGroupTable"]
        return _Master(
            name,
            cluster,
            address,
            {key: _parsed_topic(config) for key, config in topic_table.items()},
            {key: bool(config.get("consumeMessageOrderly")) for key, config in group_table.items()},
            faulty_release,
        )
    except (AttributeError, KeyError, TypeError, ValueError) as error:
        raise RemotingError(f"broker {name} sent an invalid list of topics or groups") from error


def _parsed_topic(data: Mapping[str, Any]) -> _Topic:
    kind = data["attributes"].get("message.type", "NORMAL") if "attributes" in data else None
    return _Topic(int(data["readQueueNums"]), int(data["writeQueueNums"]), int(data["perm"]), kind)


def _call(
    client: Client, address: Address, code: _Request, fields: Mapping[str, str], body: bytes = b""
) -> Response:
    server = f"{address[0]}:{address[1]}"
    try:
        response = request(
            address,
            code,
            fields,
            body=body,
            timeout_seconds=client.timeout_seconds,
            credentials=client.credentials,
            tls=client.tls,
        )
    except (OSError, ValueError) as error:
        is_first_request = code is _Request.GET_BROKER_CLUSTER_INFO
        hint = "; expected a name server, usually on port 9876" if is_first_request else ""
        raise _UnreachableError(f"cannot reach RocketMQ at {server}: {error}{hint}") from error
    if response.code in {ResponseCode.SUCCESS, ResponseCode.QUERY_NOT_FOUND}:
        return response
    hint = ""
    if response.is_denied:
        hint = "; set the access key and secret key of an administrator's account"
    elif response.code == ResponseCode.REQUEST_CODE_NOT_SUPPORTED:
        hint = "; the name-server setting must list name servers, not proxies or brokers"
    raise RemotingError(f"RocketMQ at {server} rejected {code.name} ({response.error}){hint}")
