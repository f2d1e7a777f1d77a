"""A topic of its own for each test, an event manager that publishes to it, and a certificate."""

import subprocess
from collections.abc import Iterator

import pytest

from pragmatic_ddd_rocketmq import RocketMqEventManager
from tests.services.admin import create_topic
from tests.support.shops.rocketmq import an_event_manager, unique, warm_up


@pytest.fixture(scope="module")
def certificate(tmp_path_factory):
    path = tmp_path_factory.mktemp("tls") / "server.pem"
    request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=test -addext subjectAltName=IP:127.0.0.1"
    files = ["-out", path, "-keyout", path.with_suffix(".key")]
    subprocess.run(["openssl", *request.split(), *files], check=True, capture_output=True)
    return path


@pytest.fixture
def topic() -> str:
    """A topic that consumers find at once: the client looks for new ones every 30 s."""
    topic = unique("events")
    create_topic(topic)
    return topic


@pytest.fixture
def sender() -> str:
    """The sender of ``events``. A module that tests both overrides this."""
    return "builtin"


@pytest.fixture
def events(topic: str, sender: str) -> Iterator[RocketMqEventManager]:
    with an_event_manager(topic, sender=sender) as manager:
        warm_up(manager)
        yield manager


@pytest.fixture
def native(topic: str) -> Iterator[RocketMqEventManager]:
    with an_event_manager(topic, sender="native") as manager:
        warm_up(manager)
        yield manager
