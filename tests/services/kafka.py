"""A Kafka node (KRaft broker and controller, or a further broker), installed from Maven."""

import signal
import struct
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.services import maven
from tests.services.folder import STATE, exclusive, make_whole
from tests.services.java import java
from tests.services.port import Port
from tests.services.process import run

VERSION = "4.2.0"

_JARS = STATE / "kafka-jars" / VERSION
_ARTIFACTS = [f"org.apache.kafka:kafka_2.13:{VERSION}", "org.slf4j:slf4j-simple:1.7.36"]
_CLUSTER = "AAAAAAAAQACAAAAAAAAAAQ"
_JAVA = [
    "-Xms128m",
    "-Xmx384m",
    "-XX:TieredStopAtLevel=1",  # saves a third of the CPU time at startup
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
]
_SETTINGS = """\
process.roles={roles}
node.id={node}
controller.quorum.voters=1@{controller}
listeners=PLAINTEXT://{plain},SASL_PLAINTEXT://{sasl}{controller_listener}
controller.listener.names=CONTROLLER
listener.security.protocol.map=\
PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT
sasl.enabled.mechanisms=PLAIN,OAUTHBEARER
listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config=\
org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required \
unsecuredLoginStringClaim_sub="test";
listener.name.sasl_plaintext.plain.sasl.jaas.config=\
org.apache.kafka.common.security.plain.PlainLoginModule required \
user_test="test" user_restricted="restricted";
authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
super.users=User:ANONYMOUS;User:test
log.dirs={data}
auto.create.topics.enable=false
offsets.topic.num.partitions=1
offsets.topic.replication.factor=1
transaction.state.log.num.partitions=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
group.initial.rebalance.delay.ms=0
group.min.session.timeout.ms=1000
broker.heartbeat.interval.ms=250
broker.session.timeout.ms={session_ms}
"""


class Kafka:
    """One node. Anonymous clients and the user ``test`` have all permissions.

    Port + 2 accepts SASL PLAIN, with the user name as password, and OAUTHBEARER with unsigned
    tokens. The user ``restricted`` can only connect.
    """

    name = "kafka"
    stop_signal = signal.SIGTERM
    ports_in_a_row = 3

    def __init__(
        self, folder: Path | None = None, port: Port | None = None, *, joins: Port | None = None
    ) -> None:
        """Configure a cluster's first node, or a second broker for the node on port ``joins``."""
        self.folder = folder or STATE / self.name
        self._port = port or Port.of(self.name, 29092)
        self._is_first = joins is None
        self._controller = (joins or self._port).beside(1)
        self._sasl = self._port.beside(2)
        self._data = self.folder / "data"

    @property
    def url(self) -> str:
        return self._port.address

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port, self._port.beside(1), self._sasl]

    @property
    def packages(self) -> Mapping[str, str]:
        return {"java": "default-jre-headless", "mvn": "maven"}

    def prepare(self) -> None:
        _fetch_jars()
        make_whole(self._data, self._format)
        self._write_settings("server", self._data)

    def command(self) -> Sequence[str]:
        return [*java(_JARS, self.folder, _JAVA), "kafka.Kafka", str(self._settings("server"))]

    def environment(self) -> Mapping[str, str]:
        return {}

    def answers(self) -> bool:
        # An ApiVersions request. The response starts with its size and the correlation id.
        number = 1
        question = struct.pack(">ihhih", 10, 18, 0, number, -1)
        return self._port.answer(question, 8)[4:] == struct.pack(">i", number)

    def clean_up(self) -> None:
        return

    def _format(self, data: Path) -> None:
        self._write_settings("format", data)
        storage = ["kafka.tools.StorageTool", "format", "-t", _CLUSTER]
        settings = ["-c", str(self._settings("format"))]
        run([*java(_JARS, self.folder, _JAVA), *storage, *settings], log=self.folder / "log")

    def _settings(self, purpose: str) -> Path:
        return self.folder / f"{purpose}.properties"

    def _write_settings(self, purpose: str, data: Path) -> None:
        listener = f",CONTROLLER://{self._controller.address}"
        settings = _SETTINGS.format(
            roles="broker,controller" if self._is_first else "broker",
            node=1 if self._is_first else 2,
            controller_listener=listener if self._is_first else "",
            plain=self._port.address,
            controller=self._controller.address,
            sasl=self._sasl.address,
            data=data,
            # A killed node cannot rejoin until its old session expires. Otherwise a short session
            # only does harm: on a busy machine the node misses it, and is fenced for some seconds.
            session_ms=1000 if _was_killed(data) else 20_000,
        )
        self._settings(purpose).write_text(settings)


def _was_killed(data: Path) -> bool:
    has_run = (data / "__cluster_metadata-0").exists()
    return has_run and not (data / ".kafka_cleanshutdown").exists()


def _fetch_jars() -> None:
    shared = _JARS.parent
    with exclusive(shared):
        make_whole(_JARS, partial(maven.fetch, artifacts=_ARTIFACTS, log=shared / "maven.log"))
