"""The checks of ``pragmatic-ddd doctor`` for RabbitMQ.

They create nothing: only what exists is declared again, to compare it. AMQP does not reveal
bindings, policies or the maximum message size.
"""

import contextlib
import time
from collections.abc import Collection, Iterator
from functools import partial

from amqp.exceptions import AccessRefused, NotFound, PreconditionFailed

from pragmatic_ddd.application.diagnosis import (
    Finding,
    MissingResource,
    MissingTopic,
    Problem,
    Severity,
    TopicFinding,
)
from pragmatic_ddd.errors import ConfigurationError, InfrastructureError
from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd_rabbitmq.client import BrokerLink, Connector
from pragmatic_ddd_rabbitmq.config import QUORUM, RabbitMqConfig
from pragmatic_ddd_rabbitmq.crash_markers import missing_permission
from pragmatic_ddd_rabbitmq.errors import LinkLostError
from pragmatic_ddd_rabbitmq.topology import (
    DEFAULT_DELIVERY_LIMIT,
    FIRST_WITH_DELIVERY_LIMIT,
    NAME_CLASH_FIX,
    GroupTopology,
    TopologyMode,
    delivery_limit_policy,
    exists,
    is_name_clash,
    spare_channel,
)
from pragmatic_ddd_rabbitmq.transport import AmqpChannel

_SINGLE_CONSUMER = "x-single-active-consumer"
_CREATE = "create it, or start a consumer once with rabbitmq.topology = declare"
_RENAME_GROUP = "rename the consumer group"
_DELETE_QUEUE = (
    "drain the queue and delete it, which loses any message that is still in it: "
    "rabbitmqctl delete_queue"
)

_error = partial(Finding, check="topics", severity=Severity.ERROR)
_warning = partial(Finding, check="topics", severity=Severity.WARNING)
_unreadable_topic = partial(TopicFinding, severity=Severity.ERROR, blocks_reading=True)


def diagnose(
    config: RabbitMqConfig, topics: Collection[str], *, has_subscribers: bool = True
) -> list[Finding]:
    """Return the problems of the broker, of these exchanges and of the group's queues."""
    try:
        with connected(config) as link:
            channel = link.channel
            findings = list(_exchanges(channel, config, topics, has_subscribers=has_subscribers))
            if config.consumer_group is not None:
                topology = config.topology_of(config.consumer_group)
                findings += _group(link, config, topology)
                if has_subscribers and topology.queue_type == QUORUM.name:
                    findings += missing_permission(channel, topology.group)
                findings += _dead_letters(channel, topology)
            return findings
    except (LinkLostError, ConfigurationError) as error:
        fix = "start the broker, or correct rabbitmq.url and rabbitmq.tls-*"
        return [_error(check="broker", problem=f"cannot use RabbitMQ: {error}", fix=fix)]


def consumer_lag(config: RabbitMqConfig) -> list[ConsumerLag]:
    """Count the undelivered messages of the group's queues, or raise ``InfrastructureError``."""
    lags: list[ConsumerLag] = []
    if config.consumer_group is None:
        return lags
    try:
        with connected(config) as link:
            for queue in config.topology_of(config.consumer_group).queues:
                with contextlib.suppress(NotFound), spare_channel(link.channel) as spare:
                    _, count, consumers = spare.queue_declare(queue, passive=True)
                    lags.append(
                        ConsumerLag(topic=queue, messages=count, excludes_prefetched=consumers > 0)
                    )
    except (LinkLostError, ConfigurationError) as error:
        raise InfrastructureError(f"cannot read the lag from RabbitMQ: {error}") from error
    return lags


@contextlib.contextmanager
def connected(config: RabbitMqConfig) -> Iterator[BrokerLink]:
    """Connect for the duration of the block, whose requests share one timeout."""
    deadline = time.monotonic() + config.connect_timeout.total_seconds()
    link = Connector.of(config).connect("doctor", deadline)
    deadline += config.confirm_timeout.total_seconds()
    try:
        with link.synchronous(deadline):
            yield link
    finally:
        link.close(deadline)


def _exchanges(
    channel: AmqpChannel, config: RabbitMqConfig, topics: Collection[str], *, has_subscribers: bool
) -> Iterator[Finding]:
    """Check the topics. A group declares exchanges, which may clash, only for its subscribers."""
    reported: Collection[str] = ()
    group = config.consumer_group
    if has_subscribers and group is not None and config.topology is TopologyMode.DECLARE:
        topology = config.topology_of(group)
        reported = topology.own_exchanges
        for topic in sorted(topics):
            for clash in topology.name_clashes([topic]):
                yield _unreadable_topic(
                    topic=topic, problem=clash, fix=NAME_CLASH_FIX, reader_fix=_RENAME_GROUP
                )
        if group not in topics:
            yield from _group_exchange(channel, topology)
    for topic in topics:
        if topic not in reported:
            yield from _topic(channel, config, topic)


def _topic(channel: AmqpChannel, config: RabbitMqConfig, topic: str) -> Iterator[Finding]:
    if config.topology is not TopologyMode.DECLARE:
        if exists(channel, "exchange", topic) is False:
            problem = f"exchange {topic} does not exist"
            yield MissingTopic(topic=topic, severity=Severity.ERROR, problem=problem, fix=_CREATE)
    elif exists(channel, "exchange", topic):
        try:
            with spare_channel(channel) as spare:
                spare.exchange_declare(topic, "topic", durable=True, auto_delete=False)
        except (PreconditionFailed, AccessRefused) as error:
            fix = (
                "set rabbitmq.topology = check, or use a durable topic exchange that this user may "
                "configure"
            )
            if is_name_clash(str(error.reply_text)):
                fix += f"; if it belongs to a consumer group, {NAME_CLASH_FIX}"
            yield _unreadable_topic(
                topic=topic,
                problem=f"exchange {topic} cannot be declared: {error.reply_text}",
                fix=fix,
                reader_fix="check its name and set rabbitmq.topology = check",
            )


def _group(link: BrokerLink, config: RabbitMqConfig, topology: GroupTopology) -> Iterator[Finding]:
    channel, queues = link.channel, list(topology.queue_arguments())
    is_declared = config.topology is TopologyMode.DECLARE
    if is_declared:
        yield from _unused_queues(channel, topology)
    else:
        for exchange in sorted(topology.own_exchanges):
            yield from _required(channel, "exchange", exchange)
        for queue in queues:
            yield from _required(channel, "queue", queue)
    has_limit = (
        topology.queue_type == QUORUM.name and link.server_version >= FIRST_WITH_DELIVERY_LIMIT
    )
    limited = []
    for queue in filter(partial(exists, channel, "queue"), queues):
        with contextlib.suppress(AccessRefused):  # check and trust need no configure permission
            first = topology.mismatch(channel, queue, is_unlimited=has_limit)
            mismatch = has_limit and first and topology.mismatch(channel, queue, is_unlimited=False)
            if has_limit and first and not mismatch:
                limited.append(queue)
            elif first:
                yield from _different(queue, mismatch or first, is_declared=is_declared)
    if limited:
        policy = delivery_limit_policy(topology.group, limited, link.connection.virtual_host)
        yield _warning(
            problem=f"queues {', '.join(limited)} have no x-delivery-limit; without a policy, "
            f"RabbitMQ removes a message after {DEFAULT_DELIVERY_LIMIT} requeues, even by restarts",
            fix=f"unless their policy sets delivery-limit, run: {policy}",
        )


def _group_exchange(channel: AmqpChannel, topology: GroupTopology) -> Iterator[Finding]:
    with contextlib.suppress(AccessRefused):
        if exists(channel, "exchange", topology.group) and topology.is_named_like_topic(channel):
            yield _error(
                problem=f"consumer group {topology.group} has the name of an existing topic "
                f"exchange, so no consumer starts",
                fix=f"{_RENAME_GROUP}, which needs an exchange with its own name",
            )


def _dead_letters(channel: AmqpChannel, topology: GroupTopology) -> Iterator[Finding]:
    """Only count them: reading locks the queue and counts toward its delivery limit."""
    count = 0
    with contextlib.suppress(NotFound, AccessRefused), spare_channel(channel) as spare:
        count = spare.queue_declare(topology.dead_letter, passive=True).message_count
    if count:
        yield _warning(
            check="dead-letters",
            problem=f"group {topology.group} has {count} dead letter{'' if count == 1 else 's'}",
            fix="see the cause with `pragmatic-ddd dead-letters list`, then redrive them; if you "
            "discard them instead, they are never handled",
        )


def _different(queue: str, mismatch: str, *, is_declared: bool) -> Iterator[Finding]:
    if is_declared:
        yield _error(
            problem=f"queue {queue} exists with other arguments, so no consumer starts: {mismatch}",
            fix=f"restore rabbitmq.durability, or {_DELETE_QUEUE} {queue}",
        )
    elif _SINGLE_CONSUMER in mismatch:
        yield _error(
            problem=f"queue {queue} does not keep events in order: {mismatch}",
            fix=f"drain the queue and create it again with {_SINGLE_CONSUMER} = true, which loses "
            "any message that is still in it",
        )


def _unused_queues(channel: AmqpChannel, topology: GroupTopology) -> Iterator[Finding]:
    for queue in filter(partial(exists, channel, "queue"), topology.unused_queues):
        yield _error(
            problem=f"queue {queue} exists, but is not consumed with rabbitmq.queues = "
            f"{topology.queue_count}",
            fix=f"restore rabbitmq.queues, or {_DELETE_QUEUE} {queue}",
        )


def _required(channel: AmqpChannel, kind: str, name: str) -> Iterator[Finding]:
    if exists(channel, kind, name) is False:
        yield MissingResource.of("topics", Problem(f"{kind} {name} does not exist", _CREATE))
