"""Creates missing topics for ``pragmatic-ddd topics create``. It never alters an existing one."""

import datetime as dt
from collections.abc import Collection, Mapping

import attrs
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    NewTopic,
    TopicMetadata,
)

from pragmatic_ddd.application.topic_setup import SetupResult, SetupStatus, TopicOptions
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.admin import connect_admin
from pragmatic_ddd_kafka.client import OAuthCallback
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.diagnosis import HEADER_BYTES
from pragmatic_ddd_kafka.topology import delay_topic

_PARTITIONS = 12
_TIMEOUT_SECONDS = 30.0
_CLUSTER_DEFAULT = -1
_DEFAULT_BODY_BYTES = 1_000_000  # fits Kafka's default limit
_DEFAULT_RETENTION = dt.timedelta(days=7)


def create_topics(
    config: KafkaConfig,
    topics: Collection[str],
    options: TopicOptions,
    oauth_callback: OAuthCallback | None,
) -> list[SetupResult]:
    """Create the missing ones among these topics and the group's. Kafka creates groups itself."""
    if options.broker_names:
        raise ConfigurationError(["broker names apply only to RocketMQ: Kafka places partitions"])
    client, found = connect_admin(config, oauth_callback)
    return [
        _compared(name, found[name], options)
        if name in found
        else _create(client, name, _settings(config, name, options), options)
        for name in dict.fromkeys([*topics, *config.topics_of_the_group])
    ]


def create_single_partition_topics(
    config: KafkaConfig,
    topics: Mapping[str, Mapping[str, str]],
    options: TopicOptions,
    oauth_callback: OAuthCallback | None,
) -> list[SetupResult]:
    """Create the missing ones among these topics, each with one partition and its own settings."""
    client, found = connect_admin(config, oauth_callback)
    options = attrs.evolve(options, queues=1)
    return [
        _compared(name, found[name], options)
        if name in found
        else _create(client, name, {**_settings(config, name, options), **settings}, options)
        for name, settings in topics.items()
    ]


def _compared(name: str, topic: TopicMetadata, options: TopicOptions) -> SetupResult:
    count = len(topic.partitions)
    replication = min((len(one.replicas) for one in topic.partitions.values()), default=0)
    differences = []
    if options.queues not in {None, count}:
        differences.append(f"not changed to {options.queues}, which would reorder events")
    if options.replication not in {None, replication}:
        differences.append(f"replication not changed to {options.replication}")
    status = SetupStatus.DIFFERS if differences else SetupStatus.EXISTS
    return SetupResult(
        "topic", name, status, "; ".join([_layout(count, replication), *differences])
    )


def _create(
    client: AdminClient, name: str, settings: dict[str, str], options: TopicOptions
) -> SetupResult:
    count = options.queues or _PARTITIONS
    topic = NewTopic(name, count, options.replication or _CLUSTER_DEFAULT, config=settings)
    try:
        client.create_topics(
            [topic],
            validate_only=options.dry_run,
            operation_timeout=_TIMEOUT_SECONDS,
            request_timeout=_TIMEOUT_SECONDS,
        )[name].result()
    except KafkaException as error:
        cause = error.args[0]
        if cause.code() == KafkaError.TOPIC_ALREADY_EXISTS:
            return SetupResult("topic", name, SetupStatus.EXISTS, "created by another client")
        is_denied = cause.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
        hint = " The user needs the ACLs Create and Describe on the topic." if is_denied else ""
        return SetupResult("topic", name, SetupStatus.FAILED, f"{cause.str()}{hint}")
    status = SetupStatus.MISSING if options.dry_run else SetupStatus.CREATED
    return SetupResult("topic", name, status, _layout(count, options.replication))


def _settings(config: KafkaConfig, name: str, options: TopicOptions) -> dict[str, str]:
    """Return the topic settings without which Kafka's defaults would lose or reject events."""
    settings = {"cleanup.policy": "delete"}
    if (options.replication or 0) > 2:  # noqa: PLR2004
        settings["min.insync.replicas"] = str((options.replication or 0) // 2 + 1)
    if config.largest_body_bytes > _DEFAULT_BODY_BYTES:
        settings["max.message.bytes"] = str(config.largest_body_bytes + HEADER_BYTES)
    if name == delay_topic(config.consumer_group or "") and 2 * config.delay > _DEFAULT_RETENTION:
        settings["retention.ms"] = str(2 * config.delay // dt.timedelta(milliseconds=1))
    return settings


def _layout(partitions: int, replication: int | None) -> str:
    return f"partitions: {partitions}, replication: {replication or 'cluster default'}"
