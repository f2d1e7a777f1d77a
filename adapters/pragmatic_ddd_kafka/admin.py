"""The admin client that ``doctor`` and ``topics create`` use."""

from confluent_kafka import KafkaException
from confluent_kafka.admin import (  # type: ignore[attr-defined]  # missing from __all__
    AdminClient,
    ClusterMetadata,
    TopicMetadata,
)

from pragmatic_ddd_kafka.client import LastError, OAuthCallback, admin_properties, oauth_properties
from pragmatic_ddd_kafka.config import KafkaConfig
from pragmatic_ddd_kafka.errors import KafkaStartError


def connect_admin(
    config: KafkaConfig, oauth_callback: OAuthCallback | None
) -> tuple[AdminClient, dict[str, TopicMetadata]]:
    """Return an admin client and the cluster's topics; see ``connect_cluster``."""
    client, cluster = connect_cluster(config, oauth_callback)
    return client, cluster.topics


def connect_cluster(
    config: KafkaConfig, oauth_callback: OAuthCallback | None
) -> tuple[AdminClient, ClusterMetadata]:
    """Return an admin client, and the cluster's live brokers and topics.

    Raises:
        ConfigurationError: The OAuth settings are invalid.
        KafkaStartError: The cluster is unreachable or rejected the login.
    """
    last_error = LastError()
    properties = admin_properties(config) | oauth_properties(config, oauth_callback)
    properties["error_cb"] = last_error.note
    try:
        client = AdminClient(properties)
        client.poll(0)  # older clients call the OAuth callback only when polled
        try:
            # Asking for one topic could create it.
            return client, client.list_topics(timeout=config.send_timeout.total_seconds())
        finally:
            client.poll(0)  # delivers the cause, such as a rejected login
    except KafkaException as error:
        raise KafkaStartError(cannot_use(config, last_error.explain(error))) from error


def cannot_use(config: KafkaConfig, cause: object) -> str:
    """Return the message for a cluster that cannot be used."""
    return f"cannot use Kafka at {config.bootstrap_servers}: {cause}"
