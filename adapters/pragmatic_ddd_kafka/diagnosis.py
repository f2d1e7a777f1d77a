"""The checks of ``pragmatic-ddd doctor`` for Kafka. They only read."""

import datetime as dt
from collections.abc import Collection, Iterator, Mapping
from functools import partial

from confluent_kafka import KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    ClusterMetadata,
    ConfigResource,
    TopicMetadata,
)

from pragmatic_ddd.application.diagnosis import Finding, MissingTopic, Severity, TopicFinding
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka.admin import cannot_use, connect_cluster
from pragmatic_ddd_kafka.client import OAuthCallback
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.errors import KafkaStartError
from pragmatic_ddd_kafka.replication import replicas_of, single_replica_problem
from pragmatic_ddd_kafka.topology import delay_topic

HEADER_BYTES = 48 * 1024
_MILLISECOND = dt.timedelta(milliseconds=1)

_topic_error = partial(TopicFinding, severity=Severity.ERROR)
_topic_warning = partial(TopicFinding, severity=Severity.WARNING)


def diagnose(
    config: KafkaConfig, topics: Collection[str], oauth_callback: OAuthCallback | None
) -> list[Finding]:
    """Return the problems of the cluster, of these topics and of the group's topics."""
    try:
        client, cluster = connect_cluster(config, oauth_callback)
    except (KafkaStartError, ConfigurationError) as error:
        problem = str(error) if isinstance(error, KafkaStartError) else cannot_use(config, error)
        fix = _connection_advice(config)
        return [Finding(check="broker", severity=Severity.ERROR, problem=problem, fix=fix)]
    names = list(dict.fromkeys([*topics, *config.topics_of_the_group]))
    found = {name: cluster.topics[name] for name in names if name in cluster.topics}
    missing = [_missing(config, name) for name in names if name not in found]
    return [*missing, *_existing(client, config, found), *check_replicas(config, cluster, names)]


def check_replicas(
    config: KafkaConfig, cluster: ClusterMetadata, topics: Collection[str]
) -> Iterator[Finding]:
    """Warn about each of these topics that has one replica, if there are several brokers."""
    for name in (name for name in topics if name in cluster.topics):
        if problem := single_replica_problem(
            replicas_of(cluster.topics[name]), len(cluster.brokers)
        ):
            yield _topic_warning(
                topic=name,
                problem=f"topic {name} has {problem}",
                fix=f"list more replicas for each partition in a file, and run: "
                f"{_tool('reassign-partitions', config)} --execute --reassignment-json-file <file>",
            )


def _connection_advice(config: KafkaConfig) -> str:
    """Name the settings that this configuration uses to connect."""
    settings = ["kafka.bootstrap-servers", "kafka.security-protocol"]
    if config.security_protocol.endswith("ssl"):
        settings.append("kafka.ssl-*")
    if config.security_protocol != "ssl":  # without any security, SASL may be what is missing
        settings.append("kafka.sasl-*")
    advice = f"start the brokers, or correct {', '.join(settings[:-1])} and {settings[-1]}"
    if config.ssl_certificate_file:
        advice += (
            "; check that the brokers trust the client certificate in kafka.ssl-certificate-file, "
            "and that it has not expired (openssl x509 -noout -dates -in <file>)"
        )
    return advice


def _missing(config: KafkaConfig, topic: str) -> Finding:
    return MissingTopic(
        topic=topic,
        severity=Severity.ERROR,
        problem=f"topic {topic} does not exist, or this user may not describe it",
        fix=f"check the ACLs, or run: {_tool('topics', config)} --create --topic {topic} "
        f"--partitions 12",
        reader_fix="check its name and the ACLs",
    )


def _existing(
    client: AdminClient, config: KafkaConfig, topics: Mapping[str, TopicMetadata]
) -> Iterator[Finding]:
    if not topics:
        return
    resources = [ConfigResource("topic", name) for name in topics]
    results = client.describe_configs(
        resources, request_timeout=config.send_timeout.total_seconds()
    )
    for resource, result in results.items():
        name = resource.name
        partitions = topics[name].partitions.values()
        if leaderless := [partition.id for partition in partitions if partition.leader < 0]:
            yield _topic_error(
                topic=name,
                blocks_reading=True,
                deploy_severity=Severity.WARNING,  # the running release has the same outage
                problem=f"partitions {leaderless} of topic {name} have no leader",
                fix=f"start the brokers listed by: {_tool('topics', config)} --describe "
                f"--topic {name} --unavailable-partitions",
            )
        try:
            settings = {key: entry.value or "" for key, entry in result.result().items()}
        except KafkaException as error:
            yield _topic_warning(
                topic=name,
                problem=f"cannot check the settings of topic {name}: {error.args[0].str()}",
                fix=f"{_tool('acls', config)} --add --allow-principal User:<name> "
                f"--operation DescribeConfigs --topic {name}",
            )
        else:
            yield from _settings(config, name, settings, replicas_of(topics[name]))


def _settings(
    config: KafkaConfig, topic: str, settings: Mapping[str, str], replicas: int
) -> Iterator[Finding]:
    alter = f"{_tool('configs', config)} --alter --topic {topic} --add-config"
    if "compact" in settings.get("cleanup.policy", ""):
        problem = f"topic {topic} is compacted, so it keeps only the last event of each aggregate"
        fix = (
            "use another topic; or, if Kafka may delete all of its records that are older than "
            f"retention.ms, including the last one of each key, run: {alter} cleanup.policy=delete"
        )
        yield _topic_error(topic=topic, problem=problem, fix=fix)
    if replicas > 1 and settings.get("unclean.leader.election.enable") == "true":
        problem = f"topic {topic} allows unclean leader election, which loses confirmed events"
        fix = f"{alter} unclean.leader.election.enable=false"
        yield _topic_warning(topic=topic, problem=problem, fix=fix)
    if replicas > 2 and settings.get("min.insync.replicas") == "1":  # noqa: PLR2004
        problem = f"topic {topic} has {replicas} replicas, but confirms events that only one has"
        yield _topic_warning(topic=topic, problem=problem, fix=f"{alter} min.insync.replicas=2")
    delay = config.delay // _MILLISECOND
    retention = int(settings.get("retention.ms") or -1)
    if topic == delay_topic(config.consumer_group or "") and 0 <= retention <= delay:
        problem = f"topic {topic} deletes delayed copies before kafka.delay has passed"
        yield _topic_error(topic=topic, problem=problem, fix=f"{alter} retention.ms={2 * delay}")
    limit = settings.get("max.message.bytes")
    if limit and int(limit) < config.largest_body_bytes:
        yield _topic_error(
            topic=topic,
            check="size-limits",
            problem=f"max.message.bytes of topic {topic} is {limit}, but "
            f"kafka.largest-body-bytes allows {config.largest_body_bytes}",
            fix=f"lower kafka.largest-body-bytes, or run: {alter} "
            f"max.message.bytes={config.largest_body_bytes + HEADER_BYTES}",
        )


def _tool(name: str, config: KafkaConfig) -> str:
    return f"kafka-{name}.sh --bootstrap-server {config.bootstrap_servers.replace(' ', '')}"
