"""Creates missing topics for ``pragmatic-ddd topics create``. It never alters an existing one."""

import datetime as dt
from collections.abc import Collection, Mapping

import attrs
from confluent_kafka import KafkaError, KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    ClusterMetadata,
    NewTopic,
)

from pragmatic_ddd.application.topic_setup import (
    FaultyTopic,
    SetupResult,
    SetupStatus,
    TopicOptions,
)
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.admin import connect_cluster
from pragmatic_ddd_kafka.client import OAuthCallback
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.diagnosis import HEADER_BYTES
from pragmatic_ddd_kafka.replication import (
    default_replicas,
    replicas_of,
    replicas_of_new_topic,
    single_replica_problem,
)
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
    client, cluster = connect_cluster(config, oauth_callback)
    return [
        _compared(cluster, name, options)
        if name in cluster.topics
        else _create(client, cluster, name, _settings(config, name, options), options)
        for name in dict.fromkeys([*topics, *config.topics_of_the_group])
    ]


def create_single_partition_topics(
    config: KafkaConfig,
    topics: Mapping[str, Mapping[str, str]],
    options: TopicOptions,
    oauth_callback: OAuthCallback | None,
) -> list[SetupResult]:
    """Create the missing ones among these topics, each with one partition and its own settings."""
    client, cluster = connect_cluster(config, oauth_callback)
    options = attrs.evolve(options, queues=1)
    return [
        _compared(cluster, name, options)
        if name in cluster.topics
        else _create(client, cluster, name, {**_settings(config, name, options), **own}, options)
        for name, own in topics.items()
    ]


def _compared(cluster: ClusterMetadata, name: str, options: TopicOptions) -> SetupResult:
    topic = cluster.topics[name]
    count, replication = len(topic.partitions), replicas_of(topic)
    differences = []
    if options.queues not in {None, count}:
        differences.append(f"not changed to {options.queues}, which would reorder events")
    if options.replication not in {None, replication}:
        differences.append(f"replication not changed to {options.replication}")
    status = SetupStatus.DIFFERS if differences else SetupStatus.EXISTS
    detail = "; ".join([_layout(count, replication), *differences])
    return _result(cluster, name, status, detail, replication)


def _create(
    client: AdminClient,
    cluster: ClusterMetadata,
    name: str,
    settings: dict[str, str],
    options: TopicOptions,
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
            replicas = replicas_of_new_topic(client, name) if len(cluster.brokers) > 1 else None
            return _result(cluster, name, SetupStatus.EXISTS, "created by another client", replicas)
        is_denied = cause.code() == KafkaError.TOPIC_AUTHORIZATION_FAILED
        hint = " The user needs the ACLs Create and Describe on the topic." if is_denied else ""
        return SetupResult("topic", name, SetupStatus.FAILED, f"{cause.str()}{hint}")
    status = SetupStatus.MISSING if options.dry_run else SetupStatus.CREATED
    replication = options.replication
    if replication is None and len(cluster.brokers) > 1:
        if options.dry_run:
            replication = default_replicas(client, min(cluster.brokers))
        else:
            replication = replicas_of_new_topic(client, name)
    return _result(cluster, name, status, _layout(count, replication), replication)


def _result(
    cluster: ClusterMetadata, name: str, status: SetupStatus, detail: str, replicas: int | None
) -> SetupResult:
    """Return a topic's result, with a warning if it has a single replica."""
    problem = single_replica_problem(replicas, len(cluster.brokers))
    if problem is None:
        return SetupResult("topic", name, status, detail)
    detail += f"; warning: {problem}"
    fix = "add replicas with kafka-reassign-partitions.sh"
    if status is SetupStatus.MISSING:
        fix = f"use --replication {min(len(cluster.brokers), 3)}"
    return FaultyTopic("topic", name, status, f"{detail}; {fix}", description=detail)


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
