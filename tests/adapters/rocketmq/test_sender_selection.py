"""Which sender is used, and what works without the native client."""

import importlib.metadata
import json

import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.wiring.brokers import broker_at
from pragmatic_ddd_rocketmq import RocketMqConfig
from tests.adapters.rocketmq.letters import plant
from tests.services.admin import create_topic
from tests.services.rocketmq_messages import stored_messages
from tests.support import servers
from tests.support.script import run_program
from tests.support.shops.rocketmq import a_stored_event, an_event_manager, unique


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        ({"sender": "python"}, "must be builtin or native"),
        ({"sender": "native", "tls": True}, "use 'builtin'"),
        ({"sender": "native", "namespace": "tenant"}, "use 'builtin'"),
        ({"consumer": "auto"}, "must be builtin"),
        ({"namespace": "a b"}, "namespace = 'a b'"),
        ({"tls_ca_file": "ca.pem"}, "need tls = true"),
        ({"tls": True, "tls_key_file": "key.pem"}, "needs a tls_certificate_file"),
    ],
)
def test_invalid_settings_are_rejected(settings, error):
    with pytest.raises(ValueError, match=error):
        RocketMqConfig(name_server="localhost:9876", **settings)


@pytest.mark.parametrize(
    ("key", "value", "advice"),
    [
        ("rocketmq.consumer", "native", "Remove the setting: the built-in consumer continues"),
        ("rocketmq.sender", "auto", "Remove the setting to use the built-in sender, or set it to"),
        ("rocketmq.library", "/opt/librocketmq.so", "or set rocketmq.sender = native"),
        ("rocketmq.log-folder", "/var/log/shop", "or set rocketmq.sender = native"),
    ],
)
def test_a_service_names_a_setting_that_would_have_no_effect(key, value, advice, tmp_path):
    with pytest.raises(ConfigurationError) as caught:
        Application.service(
            "shop",
            sa.create_engine(f"sqlite:///{tmp_path}/shop.db"),
            metadata=sa.MetaData(),
            broker=f"rocketmq://{servers.rocketmq_name_server()}",
            topic="shop",
            settings={key: value},
        )

    assert key in str(caught.value)
    assert advice in str(caught.value)


def test_an_application_does_not_require_the_client(monkeypatch):
    def distribution(name):
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "distribution", distribution)
    settings = MappingConfigurationSource({})

    broker = broker_at("rocketmq://mq:9876", topic="shop", group=None, events=[], settings=settings)

    assert broker.config.sender == "builtin"


def test_a_missing_tls_file_is_named(tmp_path):
    with pytest.raises(ConfigurationError, match=r"rocketmq\.tls-ca-file"):
        an_event_manager("shop", tls=True, tls_ca_file=tmp_path / "missing.pem").start()


@pytest.mark.service("rocketmq")
def test_the_native_sender_publishes_no_runs(native):
    assert not native.publishes_runs
    assert len(native.publish_runs([[a_stored_event(), a_stored_event()]])[0]) == 1


@pytest.mark.service("rocketmq")
def test_an_available_library_is_loaded_only_for_the_native_sender(topic):
    done = run_program(
        "tests.adapters.rocketmq.programs.sender_selection:publish_with_each_sender",
        topic,
        timeout_seconds=120,
        variables={"PRAGMATIC_DDD_ROCKETMQ_LIBRARY": str(servers.rocketmq_library() or "")},
    )

    assert done.stdout.splitlines() == ["default False", "native True"], done.stderr


@pytest.mark.service("rocketmq")
def test_without_the_client_it_publishes_redrives_and_survives_a_fork(topic):
    group = unique("warehouse")
    create_topic(f"{group}-dead-letter", 1)
    plant(
        an_event_manager(topic, consumer_group=group).dead_letter_queue(), dead_letter_topic=topic
    )

    done = run_program(
        "tests.adapters.rocketmq.programs.without_client:publish_and_redrive",
        group,
        topic,
        timeout_seconds=120,
        variables={"PRAGMATIC_DDD_ROCKETMQ_LIBRARY": ""},
    )

    assert done.returncode == 0, done.stderr
    native, configured = json.loads(done.stdout)
    assert "install the client" in native
    assert "no librocketmq at missing.so" in configured
    assert len({message.properties["UNIQ_KEY"] for message in stored_messages(topic)}) == 41
