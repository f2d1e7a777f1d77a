"""The ``cdc.*`` settings and the generated properties."""

import json

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_cdc import CdcConfig, CdcConnector
from pragmatic_ddd_cdc.properties import Drift
from pragmatic_ddd_cdc.redaction import masked, redacted
from pragmatic_ddd_cdc.transaction_log import TableName
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, metadata
from tests.support.databases import own_database


def bound(settings):
    return CdcConfig.bind(MappingConfigurationSource(settings))


def a_connector(engine, settings=(), topics=None):
    default = MappingConfigurationSource({"event.topic.default": "shop"})
    return CdcConnector(
        store=SqlAlchemyOutboxStore(engine),
        settings=bound(dict(settings)),
        kafka=KafkaConfig(bootstrap_servers="kafka:9092"),
        topics=topics or ConfigurableTopicResolver(default),
        event_types=["shop.paid"],
    )


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with own_database("postgresql", tmp_path_factory.mktemp("unused")) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        metadata.create_all(engine)
        yield engine


@pytest.mark.parametrize(
    "settings",
    [
        {"cdc.connect-url": "http://user:hunter2@connect:8083"},
        {"cdc.connect-url": "connect:8083"},
        {"cdc.connect-url": "http://connect:port"},
        {"cdc.connect-password": "hunter2"},
        {"cdc.connect-url": "http://connect", "cdc.connect-ca-file": "ca.pem"},
        {"cdc.name": "Shop'"},
        {"cdc.properties": "hunter2"},
    ],
)
def test_an_invalid_setting_is_rejected_without_its_secret(settings):
    with pytest.raises(ConfigurationError, match="cdc") as caught:
        bound(settings)

    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize("url", ["connect:8083", "http://a:hunter2", "http://a..b", "http://[a"])
def test_the_error_for_an_invalid_url_says_what_is_expected(url):
    with pytest.raises(ConfigurationError, match=r"http\(s\)://host:port") as caught:
        bound({"cdc.connect-url": url})

    assert "hunter2" not in str(caught.value)


def test_a_property_may_contain_commas():
    config = bound({"cdc.properties": "a.b=TLSv1.2,TLSv1.3, c.d=e=f"})

    assert config.extra_properties == {"a.b": "TLSv1.2,TLSv1.3", "c.d": "e=f"}


@pytest.mark.parametrize(
    "line",
    [
        "errors.tolerance=all",
        "transforms.x.type=y",
        "slot.name=x",
        "snapshot.locking.mode=none",
        "snapshot.max.threads=4",
        "snapshot.isolation.mode=read_committed",
        "producer.override.retries=0",
        "post.processors=x",
    ],
)
def test_a_property_that_delivery_depends_on_is_rejected(line):
    with pytest.raises(ConfigurationError, match="must not set"):
        a_connector(sa.create_engine("postgresql+psycopg:///shop"), {"cdc.properties": line})


def test_default_names_are_valid_and_distinct():
    databases = ["shop", "Shop", "1shop", "a-b", "a_b", "x" * 60 + "a", "x" * 60 + "b"]
    names = [a_connector(sa.create_engine(f"postgresql+psycopg:///{x}")).name for x in databases]

    assert names[0] == "shop_outbox_message"
    assert len({CdcConfig(name=name).name for name in names}) == len(databases)


@pytest.mark.parametrize("name", ["a,b", 'a"b', "${env:HOME}"])
def test_a_table_name_that_connect_would_interpret_is_rejected(name):
    with pytest.raises(ConfigurationError, match="cannot capture") as raised:
        TableName("public", name)

    assert raised.value.fix == "rename the table or its schema"


@pytest.mark.service("postgresql")
def test_config_shows_placeholders_and_masks_secrets(engine):
    settings = {
        "cdc.database-host": "db",
        "cdc.database-password": "hunter2",
        "cdc.properties": "database.sslpassword=hunter2,a.sasl.jaas.config=x password='hunter2';",
    }
    config = a_connector(engine, settings).config()

    assert "hunter2" not in json.dumps(config)
    assert config["database.hostname"] == "db"
    assert a_connector(engine).config()["database.password"] == "${env:CDC_DATABASE_PASSWORD}"


@pytest.mark.service("postgresql")
def test_config_masks_nothing_but_literal_secrets(engine):
    login = 'a.sasl.jaas.config=x required username="shop" password="${env:CDC_KAFKA}";'
    connector = a_connector(engine, {"cdc.properties": login})

    assert connector.config() == connector._properties


@pytest.mark.parametrize(
    "line",
    [
        "a.ssl.keystore.key=hunter2",
        'a.sasl.jaas.config=x password="${env:A}" clientSecret="hunter2";',
        "a.sasl.jaas.config=x password=hunter2;",
    ],
)
def test_a_literal_secret_is_masked_and_redacted(line):
    settings = bound({"cdc.properties": line})

    assert "hunter2" not in str(masked(settings.extra_properties))
    assert "hunter2" not in redacted("Value not specified for key 'hunter2'", settings)


@pytest.mark.service("postgresql")
def test_a_custom_resolver_routes_only_the_listed_events(engine):
    class ByName:
        def resolve(self, event_type, *, subscriber=None):
            return f"{event_type}.v1"

    config = a_connector(engine, topics=ByName()).config()

    assert config["transforms.topic_1.regex"] == r"type:(?:shop\.paid)"
    assert config["transforms.topic_1.replacement"] == "shop.paid.v1"
    assert config["transforms"].endswith("topic_1")


@pytest.mark.service("postgresql")
@pytest.mark.parametrize(
    ("name", "value", "is_safe"),
    [
        ("errors.tolerance", "all", False),
        ("table.include.list", "other", False),
        ("database.dbname", "other", False),
        ("snapshot.mode", "no_data", False),
        ("producer.override.acks", "0", False),
        ("transforms", "", False),
        ("transforms.x.type", "org.apache.kafka.connect.transforms.Filter", False),
        ("transforms.topic_2.type", "org.apache.kafka.connect.transforms.RegexRouter", True),
        ("database.password", "changed", True),
    ],
)
def test_drift_that_can_lose_events_is_unsafe(engine, name, value, is_safe):
    expected = a_connector(engine).config()
    drift = Drift(expected, expected | {name: value})

    assert (drift.names, drift.unsafe) == ([name], [] if is_safe else [name])


@pytest.mark.service("postgresql")
def test_drift_is_described_by_event_and_without_secrets(engine):
    def config(user, password, **topics):
        settings = {"cdc.database-user": user, "cdc.database-password": password}
        source = {f"event.topic.{name}": topic for name, topic in topics.items()}
        resolver = ConfigurableTopicResolver(MappingConfigurationSource(source))
        names = ["shop.paid", *topics.keys() - {"default"}]
        return attrs.evolve(a_connector(engine, settings, resolver), event_types=names)._properties

    old = config("shop", "hunter2", default="shop")
    new = config("shop_cdc", "hunter3", default="shop", **{"shop.shipped": "shipping"})

    assert Drift(new, old).descriptions == [
        "the topic of shop.shipped (shop, expected shipping)",
        "database.password",
        "database.user (shop, expected shop_cdc)",
    ]
    assert Drift(old, new).route_differences == [
        "the topic of shop.shipped (shipping, expected shop)"
    ]


@pytest.mark.service("postgresql")
def test_doctor_reports_the_wal_level_only_if_cdc_is_in_use(engine):
    with engine.connect() as connection:
        if connection.scalar(sa.text("SHOW wal_level")) == "logical":
            pytest.skip("the server supports CDC")
    connector = a_connector(engine)
    assert connector.diagnose() == []

    connector.store.mode = "switching"
    level, url = connector.diagnose()

    assert (level.severity, level.problem) == ("error", "wal_level must be logical, got replica")
    assert "cdc.connect-url is not set" in url.problem


@pytest.mark.service("postgresql")
def test_doctor_needs_no_access_to_the_log_if_cdc_is_not_in_use(engine):
    # As on a standby, or on a managed server that hides its log.
    hiding = sa.create_engine(engine.url, poolclass=sa.NullPool)

    @sa.event.listens_for(hiding, "before_cursor_execute", retval=True)
    def hide(_connection, _cursor, statement, parameters, *_):
        return statement.replace("pg_current_wal", "no_such"), parameters

    assert a_connector(hiding).diagnose() == []


def test_the_connect_password_may_be_empty():
    config = bound({"cdc.connect-username": "api-key", "cdc.connect-password": ""})

    assert config.connect_username == "api-key"
