"""The NATS example passes the contract of a broker adapter."""

import contextlib

import pytest

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd_pytest.broker_adapter import AdapterUnderTest, BrokerAdapterContract

pytestmark = pytest.mark.service("nats")


class TestNats(BrokerAdapterContract):
    @pytest.fixture
    def adapter(self, server):
        @contextlib.contextmanager
        def stopped():
            server.stop()
            try:
                yield
            finally:
                server.start()

        return AdapterUnderTest(
            create=lambda serializer: NatsEventManager(serializer, server.url),
            outage=stopped,
            silence=server.frozen,
        )
