"""Checks the proxy and its topics for ``pragmatic-ddd doctor``. It changes nothing."""

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any

from pragmatic_ddd.application.diagnosis import Finding, MissingTopic, Severity, TopicFinding
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd_rocketmq_grpc.client import Connection, shut_down
from pragmatic_ddd_rocketmq_grpc.config import RocketMqGrpcConfig, connection_of, remoting_client
from pragmatic_ddd_rocketmq_grpc.errors import SEND_ERRORS, AccessDeniedError, NoRouteError
from pragmatic_ddd_rocketmq_grpc.messages import MAX_BODY_BYTES
from pragmatic_ddd_rocketmq_grpc.producer import NO_TOPIC
from pragmatic_ddd_rocketmq_grpc.topology import query_route
from pragmatic_ddd_rocketmq_remoting.diagnosis import ClusterCheck, pin_advice


def topic_types(
    config: RocketMqGrpcConfig, topics: Collection[str], foreign: Collection[str] = ()
) -> dict[str, str]:
    """Return the message type that each event topic and each topic of the group needs."""
    types = {topic: "NORMAL" if topic in foreign else "FIFO" for topic in topics}
    if (group := config.consumer_group) is not None:
        types[group + DEAD_LETTER_SUFFIX] = "FIFO"
        if config.delay:
            types[config.delay_topic_of(group)] = "DELAY"
    return types


def diagnose(
    config: RocketMqGrpcConfig, topics: Collection[str], foreign: Collection[str] = ()
) -> list[Finding]:
    """Check the proxy and then, if a name server is set, the brokers and the group."""
    types = topic_types(config, topics, foreign)
    remoting = remoting_client(config)
    findings = list(_check_proxy(connection_of(config), types, topics if remoting is None else ()))
    if remoting is None:
        return findings
    cluster = ClusterCheck(
        client=remoting,
        prefix="rocketmq-grpc",
        event_topics=topics,
        other_topics=[topic for topic in types if topic not in topics],
        group=config.consumer_group,
        max_body_bytes=MAX_BODY_BYTES,
        uses_proxy=True,
    )
    return findings + cluster.run()


def _check_proxy(
    connection: Connection, types: Mapping[str, str], maybe_unpinned: Collection[str]
) -> Iterator[Finding]:
    client = connection.started_producer()
    try:
        for topic in types or [NO_TOPIC]:
            try:
                queues = query_route(connection, client, topic, connection.timeout.total_seconds())
            except NoRouteError:
                queues = []
            if topic in types:
                yield from _check_type(connection, topic, types[topic], queues)
            if topic in maybe_unpinned:
                yield from _check_spread(connection, topic, queues)
    except AccessDeniedError as error:
        fix = "correct rocketmq-grpc.access-key and rocketmq-grpc.secret-key"
        yield _error("broker", f"the proxy rejected the account: {error}", fix)
    except SEND_ERRORS as error:
        fix = "start the proxy, or correct rocketmq-grpc.endpoints and rocketmq-grpc.tls"
        yield _error("broker", f"cannot use the proxy: {error}", fix)
    finally:
        shut_down(client, within=connection.timeout)


def _check_type(
    connection: Connection, topic: str, needed: str, queues: Sequence[Any]
) -> Iterator[Finding]:
    fix = f"mqadmin updateTopic -n <name server> -b <broker> -t {topic}"
    if not queues:
        problem = f"topic {topic} does not exist, or its broker is down"
        fix += f" -r 8 -w 8 -a +message.type={needed}"
        yield MissingTopic(topic=topic, severity=Severity.ERROR, problem=problem, fix=fix)
        return
    name_of = connection.library.protocol.MessageType.Name
    found = {name_of(kind) for queue in queues for kind in queue.accept_message_types}
    if needed not in found and not (needed == "NORMAL" and "FIFO" in found):
        # Without the counts, the command would reset them to 8 and move aggregates.
        count = max(queue.id for queue in queues) + 1
        yield TopicFinding(
            topic=topic,
            severity=Severity.ERROR,
            problem=f"topic {topic} has type {', '.join(sorted(found))}, but needs {needed}",
            fix=f"use another topic; or, if no other client needs that type, run: {fix} "
            f"-r {count} -w {count} -a +message.type={needed}",
        )


def _check_spread(connection: Connection, topic: str, queues: Sequence[Any]) -> Iterator[Finding]:
    permission = connection.library.protocol.Permission
    writable = (permission.WRITE, permission.READ_WRITE)
    names = (
        queue.broker.name
        for queue in queues
        if queue.permission in writable and not queue.broker.id
    )
    counts = Counter(sorted(names))
    if len(counts) > 1:
        yield TopicFinding(
            topic=topic,
            severity=Severity.WARNING,
            problem=(
                f"topic {topic} spans several brokers: unless it is pinned, events can be consumed "
                f"out of order if a broker stops"
            ),
            fix=(
                f"set rocketmq-grpc.name-server, so that the pin can be checked; to pin the topic, "
                f"{pin_advice(topic, counts)}"
            ),
        )


def _error(check: str, problem: str, fix: str) -> Finding:
    return Finding(check=check, severity=Severity.ERROR, problem=problem, fix=fix)
