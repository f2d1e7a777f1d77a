"""``kafka.client-settings``: values that contain commas, and properties without effect."""

import pytest

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_kafka import KafkaConfig
from tests.support.shops.kafka import an_event_manager, eventually

LINES = (
    "sasl.oauthbearer.extensions=logicalCluster=a,identityPoolId=b",
    "debug=broker,topic",
    "ssl.keystore.password=a,,b",
    "log_level=3",
)


def bound(value):
    settings = {"kafka.bootstrap-servers": "localhost", "kafka.client-settings": value}
    return KafkaConfig.bind(MappingConfigurationSource(settings)).client_settings


@pytest.mark.parametrize("value", [",".join(LINES), ", ".join(LINES), list(LINES)])
def test_commas_inside_a_value_are_kept(value):
    assert bound(value) == LINES


def test_a_reserved_property_after_a_comma_is_rejected():
    with pytest.raises(ConfigurationError, match="client-settings"):
        bound("client.rack=a,acks=0")


@pytest.mark.service("kafka")
@pytest.mark.parametrize("name", ["auto.commit.interval.ms", "reconnect.backoff.jitter.ms"])
def test_a_property_without_effect_is_reported(name, caplog):
    with an_event_manager("unused", client_settings=("fetch.min.bytes=2", f"{name}=100")):
        eventually(lambda: name in caplog.text)

    assert "fetch.min.bytes" not in caplog.text
