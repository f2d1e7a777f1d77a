"""A Kafka Connect worker in distributed mode with Debezium's connectors, installed from Maven."""

import signal
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.services import kafka, maven
from tests.services.folder import STATE, exclusive, make_whole
from tests.services.java import java
from tests.services.port import Port

DEBEZIUM_VERSION = "3.7.1.Final"

_JARS = STATE / "connect-jars"
_RUNTIME = _JARS / kafka.VERSION
_ARTIFACTS = [f"org.apache.kafka:connect-runtime:{kafka.VERSION}", "org.slf4j:slf4j-simple:1.7.36"]
_CONNECTORS = {
    "postgresql": "debezium-connector-postgres",
    "mariadb": "debezium-connector-mariadb",
    "mysql": "debezium-connector-mysql",
}
_JAVA = [
    "-Xms256m",
    "-Xmx512m",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
    "-Dorg.slf4j.simpleLogger.showDateTime=true",
]
_SETTINGS = """\
bootstrap.servers={bootstrap}
listeners=http://{address}
group.id={cluster}
config.storage.topic={cluster}-configs
offset.storage.topic={cluster}-offsets
status.storage.topic={cluster}-status
config.storage.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
offset.storage.partitions=1
status.storage.partitions=1
key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
plugin.path={plugins}
plugin.discovery=service_load
config.providers=env,file
config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
offset.flush.interval.ms=1000
scheduled.rebalance.max.delay.ms=0
heartbeat.interval.ms=1000
"""


class KafkaConnect:
    """One worker. Workers with the same ``cluster`` share their connectors and offsets.

    Args:
        folder: The folder for its settings and log.
        port: The port of its REST API.
        bootstrap: Kafka's address; by default, that of the shared server.
        cluster: The group id, which is also the prefix of the worker's three topics.
        databases: The connectors to install: ``postgresql``, ``mariadb`` or ``mysql``.
        variables: Environment variables, for ``${env:NAME}`` in a connector's configuration.
            ``CDC_DATABASE_PASSWORD`` defaults to the test databases' password.
        optimize: Use the optimizing compiler, which pays off only in a long run.
    """

    name = "connect"
    stop_signal = signal.SIGTERM
    ports_in_a_row = 1

    def __init__(
        self,
        folder: Path | None = None,
        port: Port | None = None,
        *,
        bootstrap: str | None = None,
        cluster: str = "connect",
        databases: Sequence[str] = tuple(_CONNECTORS),
        variables: Mapping[str, str] | None = None,
        optimize: bool = False,
    ) -> None:
        self.folder = folder or STATE / self.name
        self._port = port or Port.of(self.name, 28083)
        self._bootstrap = bootstrap or kafka.Kafka().url
        self._cluster = cluster
        self._connectors = [_CONNECTORS[database] for database in databases]
        self._variables = {"CDC_DATABASE_PASSWORD": "test", **(variables or {})}
        self._java = _JAVA if optimize else [*_JAVA, "-XX:TieredStopAtLevel=1"]
        self._settings = self.folder / "worker.properties"

    @property
    def url(self) -> str:
        return f"http://{self._port.address}"

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return {"java": "default-jre-headless", "mvn": "maven"}

    def prepare(self) -> None:
        _fetch(_RUNTIME, _ARTIFACTS)
        # Each entry of plugin.path is a folder of plugins, so each connector has its own parent.
        parents = [_JARS / connector / DEBEZIUM_VERSION for connector in self._connectors]
        for connector, parent in zip(self._connectors, parents, strict=True):
            _fetch(parent / "plugin", [f"io.debezium:{connector}:{DEBEZIUM_VERSION}"])
        settings = _SETTINGS.format(
            bootstrap=self._bootstrap,
            address=self._port.address,
            cluster=self._cluster,
            plugins=",".join(map(str, parents)),
        )
        self._settings.write_text(settings)

    def command(self) -> Sequence[str]:
        main = "org.apache.kafka.connect.cli.ConnectDistributed"
        return [*java(_RUNTIME, self.folder, self._java), main, str(self._settings)]

    def environment(self) -> Mapping[str, str]:
        return self._variables

    def answers(self) -> bool:
        return self._port.answer(b"GET /health HTTP/1.0\r\n\r\n", 12).endswith(b" 200")

    def clean_up(self) -> None:
        return


def _fetch(directory: Path, artifacts: Sequence[str]) -> None:
    with exclusive(_JARS):
        make_whole(directory, partial(maven.fetch, artifacts=artifacts, log=_JARS / "maven.log"))
