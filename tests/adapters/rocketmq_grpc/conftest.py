"""A topic of its own for each test, and a proxy of their own for the tests that disturb it."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcEventManager
from tests.services.disposable import disposable
from tests.services.port import Port
from tests.services.rocketmq_proxy import RocketMqProxy
from tests.services.service import Service
from tests.support.shops.rocketmq_grpc import a_topic, an_event_manager

_AUTHENTICATION = {
    "authenticationEnabled": True,
    "authenticationProvider": (
        "org.apache.rocketmq.auth.authentication.provider.DefaultAuthenticationProvider"
    ),
    "authenticationMetadataProvider": (
        "org.apache.rocketmq.proxy.auth.ProxyAuthenticationMetadataProvider"
    ),
}


@pytest.fixture
def topic() -> str:
    return a_topic()


@pytest.fixture
def events(topic: str) -> Iterator[RocketMqGrpcEventManager]:
    with an_event_manager(topic) as manager:
        yield manager


@pytest.fixture(scope="session")
def proxy(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Service]:
    """A proxy that tests may freeze, kill and start; each leaves it running."""
    folder: Path = tmp_path_factory.mktemp("rocketmq-proxy")
    with disposable("rocketmq-proxy", folder) as service:
        yield service


@pytest.fixture(scope="session")
def guarded_endpoint(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Where a proxy is that asks for an account, and knows none."""
    folder = tmp_path_factory.mktemp("guarded-proxy")
    server = RocketMqProxy(folder, Port.free(RocketMqProxy.ports_in_a_row), _AUTHENTICATION)
    service = Service(server)
    try:
        service.start()
        yield server.grpc.address
    finally:
        service.kill()
