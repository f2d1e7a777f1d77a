"""Broker URLs and settings as other tools write them. Nothing here opens a connection."""

import contextlib
import random
from collections.abc import Iterator
from urllib.parse import quote

import pytest

from pragmatic_ddd.application.configuration import (
    EnvironmentConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.wiring.brokers import broker_at
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_rabbitmq import RabbitMqConfig
from pragmatic_ddd_redis import RedisConfig
from pragmatic_ddd_redis.inbox_cache import RedisInboxCache
from pragmatic_ddd_rocketmq import RocketMqConfig
from tests.support.passwords import assert_hidden, passwords


def config_of(url, settings=None):
    source = MappingConfigurationSource(settings or {})
    return broker_at(url, topic="shop", group=None, events=(), settings=source).config


@pytest.mark.parametrize(
    ("url", "nodes"),
    [
        ("amqp://guest:guest@mq:5672//", ["amqp://mq:5672"]),
        ("pyamqp://guest@mq//", ["amqp://mq:5672"]),
        ("AMQPS://mq/shop?\n", ["amqps://mq:5671/shop"]),
        ("amqp://u:a,b;c@one/shop, amqp://two//", ["amqp://one:5672/shop", "amqp://two:5672"]),
        ("amqp://one//;amqp://two//", ["amqp://one:5672", "amqp://two:5672"]),
    ],
)
def test_rabbitmq_urls(url, nodes):
    assert [str(address) for address in config_of(url).addresses] == nodes


def test_a_virtual_host_may_contain_an_at_sign():
    (address,) = config_of("amqp://shop:secret@mq/team@eu").addresses

    assert (address.host, address.virtual_host) == ("mq", "team@eu")
    assert "%40" in str(address)


@pytest.mark.parametrize(
    ("url", "scheme", "address"),
    [
        ("redis://cache:6380/2/\n", "redis", "cache:6380/2"),
        ("valkey://cache", "redis", "cache:6379"),
        ("valkeys://cache/1", "rediss", "cache:6379/1"),
        ("redis://cache?db=3", "redis", "cache:6379/3"),
        ("rediss://cache/0?ssl_cert_reqs=required", "rediss", "cache:6379/0"),
        ("rediss://cache?ssl_cert_reqs=CERT_REQUIRED&ssl_check_hostname=1", "rediss", "cache:6379"),
        ("unix:///run/redis.sock", "unix", "/run/redis.sock"),
        ("redis+socket:///run/redis.sock", "unix", "/run/redis.sock"),
    ],
)
def test_redis_urls(url, scheme, address):
    config = config_of(url)

    assert (config.scheme, config.address) == (scheme, address)


def test_the_database_of_a_unix_socket():
    assert config_of("unix:///run/redis.sock?db=2").connection_options()["db"] == 2


def test_the_inbox_cache_accepts_valkey_and_the_options_of_redis_py():
    cache = RedisInboxCache.at("valkey://:a[b@cache/2?client_name=a@b\n", namespace="shop")

    options = cache.client.connection_pool.connection_kwargs
    assert [options[name] for name in ("password", "db", "client_name")] == ["a[b", 2, "a@b"]


@pytest.mark.parametrize(
    ("url", "field", "value"),
    [
        ("kafka://a:9092,kafka://b:9092\n", "bootstrap_servers", "a:9092,b:9092"),
        ("kafka://a:9092;b:9092/", "bootstrap_servers", "a:9092,b:9092"),
        ("rocketmq://a:9876,b:9876", "name_server", "a:9876;b:9876"),
    ],
)
def test_lists_of_servers(url, field, value):
    assert getattr(config_of(url), field) == value


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("", "the URL is empty"),
        ('"redis://cache"', "quotes"),
        ("rocketmq-grpc://proxy:8081", "write rocketmq+grpc://"),
        ("SASL_SSL://kafka:9092", "kafka.security-protocol"),
        ("kafka+ssl://kafka:9092", "kafka.security-protocol"),
        ("sentinel://cache:26379", "Sentinel"),
        ("redis+cluster://cache", "Redis Cluster"),
        ("kafka://kafka:9092?security.protocol=SSL", "kafka.* settings"),
        ("amqp://mq/?heartbeat=30", "rabbitmq.heartbeat"),
        ("amqps://mq/?cacertfile=ca.pem", "rabbitmq.tls-ca-file"),
        ("amqp://mq/?frame_max=8192", "options after ? are not supported"),
        ("amqp://mq/a/b", "write / in the virtual host as %2F"),
        ("amqp://one:5672,two:5672", "several hosts"),
        ("amqp://shop:ab/cd@mq/", "percent-encode"),
        ("amqp://shop:12/cd@mq", "percent-encode"),
        ("amqp://shop:ab%ffcd@mq", "%25"),
        ("amqp://mq:0", "port"),
        ("redis://:ab#cd@cache/0", "percent-encode"),
        ("redis://cache/orders", "database must be a number"),
        ("redis://cache/1?db=2", "two different databases"),
        ("redis://cache?socket_timeout=5", "redis.send-timeout"),
        ("redis://cache?password=x", "redis.password"),
        ("rediss://cache?ssl_cert_reqs=none", "always verified"),
        ("redis://cache?ssl_cert_reqs=required", "need rediss://"),
        ("redis://:secret@", "host is missing"),
    ],
)
def test_the_error_names_the_cause(url, cause):
    with pytest.raises(ConfigurationError) as caught:
        config_of(url)

    assert cause in str(caught.value)


def test_credentials_may_be_repeated_in_the_settings_if_they_are_equal():
    url = "redis://shop:pass%40word@cache"

    config = config_of(url, {"redis.username": "shop", "redis.password": "pass@word"})

    assert config.connection_options()["password"] == "pass@word"
    with pytest.raises(ConfigurationError, match="password: the URL and the setting differ"):
        config_of(url, {"redis.password": "password"})


def test_kafka_variables_as_java_clients_and_compose_files_set_them(monkeypatch):
    variables = {
        "BOOTSTRAP_SERVERS": "kafka:9092\n",
        "SECURITY_PROTOCOL": "SASL_SSL",
        "SASL_MECHANISM": "scram-sha-512",
        "SASL_USERNAME": "shop",
        "SASL_PASSWORD": "secret\r\n",
        "SSL_CA_FILE": "",
        "GROUP_INSTANCE_ID": "",
        "AUTO_OFFSET_RESET": "LATEST",
        "CHECK_AT_START": "1",
    }
    for name, value in variables.items():
        monkeypatch.setenv(f"SHOP_KAFKA_{name}", value)

    assert KafkaConfig.bind(EnvironmentConfigurationSource("SHOP_")) == KafkaConfig(
        bootstrap_servers="kafka:9092",
        security_protocol="sasl_ssl",
        sasl_mechanism="SCRAM-SHA-512",
        sasl_username="shop",
        sasl_password="secret",
        auto_offset_reset="latest",
        check_at_start=True,
    )


def test_an_invalid_kafka_client_setting_is_named():
    with pytest.raises(ConfigurationError, match=r"acks is repeated, or is managed"):
        config_of("kafka://kafka:9092", {"kafka.client-settings": "acks=0"})


@pytest.mark.parametrize(
    "rest", [",zqjjjj.zqkkkk=zqvvvv", ", zqjjjj=1", ",debug=zqjjjj", ",zqjjjj.a=1,zqjjjj.a=2"]
)
def test_a_kafka_password_that_is_split_at_a_comma_is_not_revealed(rest):
    value = f"client.rack=a,ssl.keystore.password=zqxxxx{rest}"

    with pytest.raises(ConfigurationError, match=r"client_settings\[2\].*as a list") as caught:
        config_of("kafka://127.0.0.1:1", {"kafka.client-settings": value})

    assert_hidden(value, caught.value)


def test_valid_kafka_client_settings_may_follow_a_password():
    value = "ssl.keystore.password=a,b,fetch.min.bytes=2,error_cb=unused"

    config = config_of("kafka://127.0.0.1:1", {"kafka.client-settings": value})

    assert len(config.client_settings) == 3


@pytest.mark.parametrize("scheme", ["amqp", "redis"])
def test_passwords_are_read_exactly_or_rejected(scheme):
    def password_of(text):
        config = config_of(f"{scheme}://shop:{text}@127.0.0.1:1/")
        is_amqp = scheme == "amqp"
        return config.addresses[0].password if is_amqp else config.connection_options()["password"]

    for password in passwords(100):
        assert password_of(quote(password, safe="")) == password
        if set(password).isdisjoint("/?#%"):
            assert password_of(password) == password
        elif "%" not in password:
            with pytest.raises(ConfigurationError, match="percent-encode"):
                password_of(password)


_PLACES = [
    "shop:{}@127.0.0.1",
    "shop:{}@127.0.0.1:1/0",
    ":{}@127.0.0.1:1//",
    "shop:{}@127.0.0.1:1?db=1",
    "shop:{}@127.0.0.1:1,amqp://shop:{}@127.0.0.1:2",
    "127.0.0.1:1?password={}",
    "127.0.0.1:1,password={}",
    "127.0.0.1,password={}",
]


def _urls(*schemes: str) -> Iterator[tuple[str, str]]:
    choose = random.Random(1).choice
    for password in passwords(300):
        yield password, choose(schemes) + choose(_PLACES).replace("{}", password)


@contextlib.contextmanager
def hiding(password: str, caplog: pytest.LogCaptureFixture) -> Iterator[list[object]]:
    """Check the error, the log, and the objects that the block appends."""
    shown: list[object] = []
    try:
        yield shown
    except (ConfigurationError, ValueError) as error:
        shown.append(error)
    assert shown
    assert_hidden(password, *shown, caplog.text)


def _displayed(config: object) -> list[object]:
    return [config, getattr(config, "address", ""), *getattr(config, "addresses", ())]


def test_no_broker_url_reveals_its_password(caplog):
    schemes = ("amqp://", "redis://", "rediss://", "unix://", "kafka://", "rocketmq://", "x://", "")
    for password, url in [*_urls(*schemes), *_urls("amqp://", "redis://")]:
        with hiding(password, caplog) as shown:
            shown.extend(_displayed(config_of(url)))


@pytest.mark.parametrize(
    ("kind", "key", "schemes"),
    [
        (RabbitMqConfig, "rabbitmq.url", ("amqp://", "amqp://", "")),
        (RedisConfig, "redis.url", ("redis://", "redis://", "unix://", "")),
        (KafkaConfig, "kafka.bootstrap-servers", ("SASL_SSL://", "")),
        (RocketMqConfig, "rocketmq.name-server", ("rocketmq://", "")),
    ],
)
def test_no_address_setting_reveals_its_password(kind, key, schemes, caplog):
    for password, url in _urls(*schemes):
        with hiding(password, caplog) as shown:
            shown.extend(_displayed(kind.bind(MappingConfigurationSource({key: url}))))
        with hiding(password, caplog) as shown:
            shown.extend(_displayed(kind(**{key.partition(".")[2].replace("-", "_"): url})))


def test_no_inbox_cache_url_reveals_its_password(caplog):
    for password, url in _urls("redis://", "redis://", ""):
        with hiding(password, caplog) as shown:
            options = RedisInboxCache.at(
                url, namespace="a"
            ).client.connection_pool.connection_kwargs
            shown.extend([options.get("host"), options.get("port")])  # connection errors show these


@pytest.mark.parametrize("rest", ["&zqjjjj=zqkkkk", "&db=zqjjjj", "&db=1&zqjjjj%20a=1"])
def test_a_cache_password_that_is_split_at_an_ampersand_is_not_revealed(rest):
    url = f"redis://127.0.0.1:1?password=zqxxxx{rest}"

    with pytest.raises(ValueError, match="%26") as caught:
        RedisInboxCache.at(url, namespace="a")

    assert_hidden(url, caught.value)


def test_valid_cache_options_may_follow_a_password():
    url = "rediss://127.0.0.1:1?password=a%26b&db=2&max_connections=3&ssl_cert_reqs=none"

    options = RedisInboxCache.at(url, namespace="a").client.connection_pool.connection_kwargs

    assert (options["password"], options["db"]) == ("a&b", 2)
