"""No setting is silently ignored or misread, and valid settings cause no warning."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    LayeredConfigurationSource,
    MappingConfigurationSource,
    TomlConfigurationSource,
    bind,
)
from pragmatic_ddd.application.events.topics import ConfigurableTopicResolver
from pragmatic_ddd.application.feature_toggle import ConfigurableFeatureToggle
from pragmatic_ddd.application.outbox.config import EagerPoolConfig, OutboxRelayConfig
from pragmatic_ddd.errors import ConfigurationError


@attrs.frozen
class BrokerConfig:
    consumer_group: str = ""
    secret_key: str = attrs.field(default="", repr=lambda _: "***")


class Paid(DomainEvent, name="shop.order.paid"):
    pass


def bind_all(source):
    source = LayeredConfigurationSource(
        [source, MappingConfigurationSource({"event.topic.default": "shop"})]
    )
    OutboxRelayConfig.bind(source)
    EagerPoolConfig.bind(source)
    for prefix in ("kafka", "kafka.eu", "rocketmq", "rocketmq-grpc", "shop"):
        bind(BrokerConfig, source, prefix=prefix)
    ConfigurableFeatureToggle.bind(source, ["cart", "cart-v2"])
    ConfigurableTopicResolver(source).check([Paid])


def toml(tmp_path, text, encoding="utf-8"):
    (tmp_path / "shop.toml").write_bytes(text.encode(encoding))
    return TomlConfigurationSource(tmp_path / "shop.toml")


@pytest.mark.parametrize(
    ("key", "nearest"),
    [
        ("outbox.relay.batch-size", "outbox.batch-size"),
        ("kafka.consumer.group", "kafka.consumer-group"),
        ("kafka.group.id", "kafka.consumer-group"),
        ("rocketmq_grpc.secret-key", "rocketmq-grpc.secret-key"),
        ("shop.secret.key", "shop.secret-key"),
        ("Feature.cart.state", "feature.cart.state"),
        ("event.topic.shop.order.payed", "event.topic.shop.order.paid"),
    ],
)
def test_an_unknown_key_is_logged_with_the_nearest_valid_key(tmp_path, caplog, key, nearest):
    source = toml(tmp_path, f"{key} = 'hunter2'")
    bind_all(source)

    assert caplog.messages == [
        f"unknown setting {key} in {source.path} is ignored; the nearest valid key is {nearest}"
    ]


@pytest.mark.parametrize(
    "key",
    [
        "outbox.batch.size",
        "Outbox.batch-size",
        "outbox_batch_size",
        "OUTBOX_BATCH_SIZE",
        "outbx.batch-size",
    ],
)
def test_a_setting_in_another_spelling_is_rejected(key):
    with pytest.raises(ConfigurationError, match=r"unknown setting; write outbox\.batch-size"):
        bind_all(MappingConfigurationSource({key: 5}))


def test_a_setting_whose_value_is_none_is_not_set():
    source = MappingConfigurationSource({"outbox.batch-size": None})

    assert OutboxRelayConfig.bind(source) == OutboxRelayConfig()


def test_a_copy_of_the_environment_may_repeat_a_variable(monkeypatch):
    monkeypatch.setenv("OUTBOX_BATCH_SIZE", "5")
    copy = MappingConfigurationSource({"OUTBOX_BATCH_SIZE": "5"})
    source = LayeredConfigurationSource([copy, EnvironmentConfigurationSource()])

    assert OutboxRelayConfig.bind(source).batch_size == 5


@pytest.mark.parametrize("section", ["outbox2", "eu-outbox", "inbox", "mailbox"])
def test_another_section_may_have_a_key_of_the_same_name(section):
    source = MappingConfigurationSource({f"{section}.batch-size": 5})

    assert OutboxRelayConfig.bind(source) == OutboxRelayConfig()


def test_a_program_may_pass_its_own_key_on_to_the_setting():
    source = MappingConfigurationSource({"OUTBOX_BATCH_SIZE": 5, "outbox.batch-size": 5})

    assert OutboxRelayConfig.bind(source).batch_size == 5


@pytest.mark.parametrize(
    ("name", "nearest"),
    [
        ("OUTBOX_BATCH", "APP_OUTBOX_BATCH_SIZE"),
        ("outbox_batch_size", "APP_OUTBOX_BATCH_SIZE"),
        ("OUTBOX__BATCH_SIZE", "APP_OUTBOX_BATCH_SIZE"),
        ("OUTBOX_EAGER_WORKER", "APP_OUTBOX_EAGER_WORKERS"),
        ("ROCKETMQ_GRPC_SECRETKEY", "APP_ROCKETMQ_GRPC_SECRET_KEY"),
        ("KAFKA_GROUP_ID", "APP_KAFKA_CONSUMER_GROUP"),
        ("FEATURE_CART_STAT", "APP_FEATURE_CART_STATE"),
        ("EVENT_TOPICS_SHOP_ORDER_PAID", "event.topic.shop.order.paid"),
    ],
)
def test_an_unknown_variable_is_logged_without_its_value(monkeypatch, caplog, name, nearest):
    monkeypatch.setenv(f"APP_{name}", "hunter2")
    bind_all(EnvironmentConfigurationSource(prefix="APP_"))

    [message] = caplog.messages
    assert f"APP_{name} is ignored; the nearest valid key is {nearest}" in message
    assert "hunter2" not in message


def test_nested_and_shared_prefixes_cause_no_warning(monkeypatch, caplog):
    keys = [
        "outbox.batch-size",
        "outbox.eager.workers",
        "outbox2.batch-size",
        "eu.outbox.batch-size",
        "inbox.retention",
        "kafka.eu.consumer-group",
        "rocketmq.secret-key",
        "rocketmq-grpc.secret-key",
        "shop.mail.host",
        "event.topic.shop.order.placed",
    ]
    settings = dict.fromkeys(keys, "5") | {"feature.cart-v2.state": "on"}
    for key, value in (settings | {"outbox-relay.service.host": "relay"}).items():
        monkeypatch.setenv("APP_" + key.upper().replace(".", "_").replace("-", "_"), value)

    bind_all(MappingConfigurationSource(settings))
    bind_all(EnvironmentConfigurationSource(prefix="APP_"))

    assert caplog.messages == []


@pytest.mark.parametrize(
    ("name", "nearest"),
    [
        ("KAFKA_GROUP", ["KAFKA_CONSUMER_GROUP"]),
        ("ROCKETMQ_SECRET", ["ROCKETMQ_SECRET_KEY"]),
        ("KAFKA_HEAP_OPTS", []),
        ("ROCKETMQ_HOME", []),
    ],
)
def test_a_variable_without_an_application_prefix_may_belong_to_other_software(
    monkeypatch, caplog, name, nearest
):
    monkeypatch.setenv(name, "1")
    bind_all(EnvironmentConfigurationSource())

    assert [message.split()[-2] for message in caplog.messages if name in message] == nearest


def test_an_array_of_tables_is_logged(tmp_path, caplog):
    bind_all(toml(tmp_path, "[[kafka]]\nsecret-key = 'hunter2'"))

    assert "expected a table, got a list; in TOML write [kafka]" in caplog.text
    assert "hunter2" not in caplog.text


@pytest.mark.parametrize("text", ["6min", "6m", "PT6M"])
def test_minutes_have_several_spellings(text):
    config = OutboxRelayConfig.bind(MappingConfigurationSource({"outbox.retention": text}))

    assert config.retention == dt.timedelta(minutes=6)


def test_a_duration_that_could_mean_months_is_rejected():
    with pytest.raises(ConfigurationError, match=r"outbox\.retention.*minutes or months"):
        OutboxRelayConfig.bind(MappingConfigurationSource({"outbox.retention": "6M"}))


def test_a_field_with_a_custom_repr_is_not_quoted():
    with pytest.raises(ConfigurationError, match=r"shop\.secret-key: expected a quoted string"):
        bind_all(MappingConfigurationSource({"shop.secret-key": 123456}))


@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_a_file_with_a_byte_order_mark_reads_like_a_clean_one(tmp_path, newline):
    assert toml(tmp_path, f"\ufeff[shop]{newline}name = 'Café'").get("shop.name") == "Café"


@pytest.mark.parametrize("encoding", ["utf-16-le", "utf-16-be"])
def test_a_file_in_utf_16_is_rejected_with_the_cause(tmp_path, encoding):
    with pytest.raises(ConfigurationError, match="not valid UTF-8 in line 1; save the file as"):
        toml(tmp_path, "\ufeff[shop]\nname = 'shop'", encoding)


def test_a_file_in_a_legacy_encoding_is_rejected_with_the_line(tmp_path):
    with pytest.raises(ConfigurationError, match="in line 2; save the file as UTF-8"):
        toml(tmp_path, "[shop]\nname = 'Café'", "cp1252")


def test_a_variable_from_a_file_with_crlf_has_no_carriage_return(monkeypatch):
    monkeypatch.setenv("KAFKA_CONSUMER_GROUP", "shipping\r")

    assert EnvironmentConfigurationSource().get("kafka.consumer-group") == "shipping"


def test_a_pasted_no_break_space_is_named(tmp_path):
    with pytest.raises(ConfigurationError, match=r"line 2.*no-break space"):
        toml(tmp_path, "[shop]\nport =\xa025")


@pytest.mark.parametrize(
    ("name", "fix"),
    [
        ("pragmatic-ddd.outbox.max-attempts", "set outbox.max-attempts"),
        ("pragmatic-ddd.outbox.batchSize", "set outbox.batch-size"),
        ("pragmatic-ddd.outbox.publisher-pool-size", "set outbox.eager.workers"),
        ("pragmatic-ddd.outbox.enabled", "remove it"),
        ("pragmatic-ddd.rocketmq.consumer-group", "set rocketmq.consumer-group"),
        ("PRAGMATIC_DDD_OUTBOX_MAX_ATTEMPTS", "set OUTBOX_MAX_ATTEMPTS"),
        ("PRAGMATICDDD_OUTBOX_MAXATTEMPTS", "set OUTBOX_MAX_ATTEMPTS"),
    ],
)
def test_a_setting_of_the_java_starter_is_reported(name, fix, monkeypatch, caplog):
    if name.isupper():
        monkeypatch.setenv(name, "hunter2")
        bind_all(EnvironmentConfigurationSource())
    else:
        bind_all(MappingConfigurationSource({name: "hunter2"}))

    (message,) = caplog.messages
    assert name in message
    assert fix in message
    assert "hunter2" not in message


def test_the_prefix_of_the_java_starter_is_accepted_where_it_is_meant(monkeypatch, caplog):
    shared_file = {"pragmatic-ddd.outbox.max-attempts": 5, "outbox.max-attempts": 5}
    bind_all(MappingConfigurationSource(shared_file))
    monkeypatch.setenv("PRAGMATIC_DDD_ROCKETMQ_LIBRARY", "librocketmq.so")
    bind_all(EnvironmentConfigurationSource())
    monkeypatch.setenv("PRAGMATIC_DDD_OUTBOX_MAX_ATTEMPTS", "5")
    config = OutboxRelayConfig.bind(EnvironmentConfigurationSource("PRAGMATIC_DDD_"))

    assert config.max_attempts == 5
    assert caplog.messages == []
