"""Private servers for tests that stop, kill or freeze them."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.services import debian
from tests.services.connect import KafkaConnect
from tests.services.kafka import Kafka
from tests.services.mariadb import MariaDb, MariaDbForCdc
from tests.services.mysql import MySql
from tests.services.nats import Nats
from tests.services.pgbouncer import PgBouncer
from tests.services.port import Port
from tests.services.postgresql import PostgreSql, PostgreSqlForCdc
from tests.services.rabbitmq import RabbitMq, RabbitMq4
from tests.services.redis import Redis
from tests.services.rocketmq_proxy import RocketMqProxy
from tests.services.service import Service

_SERVERS = {
    server.name: server
    for server in (
        Kafka,
        KafkaConnect,
        MariaDb,
        MariaDbForCdc,
        MySql,
        Nats,
        PgBouncer,
        PostgreSql,
        PostgreSqlForCdc,
        RabbitMq,
        RabbitMq4,
        Redis,
        RocketMqProxy,
    )
}


@contextmanager
def disposable(name: str, folder: Path, **options: object) -> Iterator[Service]:
    """Start a server on free ports, and kill it on exit.

    Args:
        name: ``connect``, ``kafka``, ``mariadb``, ``mariadb-cdc``, ``mysql``, ``nats``,
            ``pgbouncer``, ``postgresql``, ``postgresql-cdc``, ``rabbitmq``, ``rabbitmq4``,
            ``redis`` or ``rocketmq-proxy``.
        folder: The folder for its data and log. The data survives a restart.
        **options: For ``connect``, the keyword arguments of ``KafkaConnect``. Give each
            cluster a unique name. For ``pgbouncer``, those of ``PgBouncer``.

    Raises:
        KeyError: There is no such kind.
        ServiceError: It did not start, or a program for it is missing.
    """
    server = _SERVERS[name]
    with Port.kept(server.ports_in_a_row) as port:
        service = Service(server(folder, port, **options))
        debian.check([service.server.packages])
        try:
            service.start()
            yield service
        finally:
            service.kill()
