"""The shared services, by name."""

from collections.abc import Iterable

from tests.services.connect import KafkaConnect
from tests.services.kafka import Kafka
from tests.services.mariadb import MariaDb, MariaDbForCdc
from tests.services.postgresql import PostgreSql, PostgreSqlForCdc
from tests.services.prometheus import Prometheus
from tests.services.rabbitmq import RabbitMq
from tests.services.redis import Redis
from tests.services.rocketmq import RocketMqBroker, RocketMqNameServer
from tests.services.service import Service

_SERVERS = (
    PostgreSql,
    MariaDb,
    RocketMqNameServer,
    RocketMqBroker,
    Kafka,
    RabbitMq,
    Redis,
    Prometheus,
)
_ON_REQUEST = (KafkaConnect, PostgreSqlForCdc, MariaDbForCdc)
_BY_NAME = {server.name: server for server in (*_SERVERS, *_ON_REQUEST)}
_TOGETHER = {
    "rocketmq": (RocketMqNameServer.name, RocketMqBroker.name),
    "cdc": tuple(server.name for server in _ON_REQUEST),
}

#: The valid service names, including groups.
NAMES = (*_BY_NAME, *_TOGETHER)


def service(name: str) -> Service:
    """Return the one service of that name; KeyError when there is none."""
    return Service(_BY_NAME[name]())


def services(names: Iterable[str] = ()) -> list[Service]:
    """Return the services of those names, each once.

    Without a name, return those that the tests need, and the others only if they are running.
    """
    wanted = [member for name in names for member in _TOGETHER.get(name, (name,))]
    if not wanted:
        wanted = [server.name for server in _SERVERS]
        wanted += [server.name for server in _ON_REQUEST if service(server.name).process]
    return [service(name) for name in dict.fromkeys(wanted)]
