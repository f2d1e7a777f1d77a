"""Private servers for tests that stop, kill or freeze them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.services import debian
from tests.services.kafka import Kafka
from tests.services.mysql import MySql
from tests.services.port import Port
from tests.services.rabbitmq import RabbitMq, RabbitMq4
from tests.services.redis import Redis
from tests.services.rocketmq_proxy import RocketMqProxy
from tests.services.service import Service

_SERVERS = {
    server.name: server for server in (Kafka, MySql, RabbitMq, RabbitMq4, Redis, RocketMqProxy)
}


@contextmanager
def disposable(name: str, folder: Path) -> Iterator[Service]:
    """Start a server on free ports, and kill it on exit.

    Args:
        name: ``kafka``, ``mysql``, ``rabbitmq``, ``rabbitmq4``, ``redis`` or ``rocketmq-proxy``.
        folder: The folder for its data and log. The data survives a restart.

    Raises:
        KeyError: There is no such kind.
        ServiceError: It did not start, or a program for it is missing.
    """
    server = _SERVERS[name]
    with Port.kept(server.ports_in_a_row) as port:
        service = Service(server(folder, port))
        debian.check([service.server.packages])
        try:
            service.start()
            yield service
        finally:
            service.kill()
