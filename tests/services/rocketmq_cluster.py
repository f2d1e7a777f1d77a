"""A disposable RocketMQ cluster on free ports: a name server, brokers and proxies."""

import datetime as dt
import json
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from tests.services import remoting
from tests.services.admin import MessageType, create_consumer_group, update_topic
from tests.services.folder import TEMPORARY
from tests.services.port import Port
from tests.services.remoting import RemotingError, RequestCode
from tests.services.rocketmq import (
    BROKER_SETTINGS,
    PACKAGES,
    VERSION,
    RocketMqNameServer,
    rocketmq_java,
    write_log_settings,
)
from tests.services.rocketmq_proxy import RocketMqProxy
from tests.services.server import IServer
from tests.services.service import Service
from tests.support.waiting import holds

QUEUES_PER_BROKER = 4

# From a minute after its start, a broker with these settings deletes each full megabyte at once.
SHORT_RETENTION = {
    "mappedFileSizeCommitLog": str(1024 * 1024),
    "fileReservedTime": "0",
    "deleteWhen": ";".join(f"{hour:02}" for hour in range(24)),
    "cleanResourceInterval": "500",
}

_ROUTE_LIMIT = dt.timedelta(seconds=60)


def acl_settings(access_key: str, secret_key: str) -> dict[str, str]:
    """Return broker settings that require this account, except for the set-up requests."""
    providers = "org.apache.rocketmq.auth.authentication.provider"
    set_up = (
        RequestCode.UPDATE_BROKER_CONFIG,
        RequestCode.UPDATE_AND_CREATE_TOPIC,
        RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP,
    )
    return {
        "authenticationEnabled": "true",
        "authenticationProvider": f"{providers}.DefaultAuthenticationProvider",
        "authenticationMetadataProvider": f"{providers}.LocalAuthenticationMetadataProvider",
        "authenticationWhitelist": ",".join(map(str, set_up)),
        "initAuthenticationUser": json.dumps({"username": access_key, "password": secret_key}),
    }


@dataclass
class _Broker:
    name: str
    folder: Path
    port: Port
    name_server: Port
    settings: Mapping[str, str]
    version: str = VERSION

    stop_signal = signal.SIGTERM
    packages = PACKAGES

    @property
    def url(self) -> str:
        return self.port.address

    @property
    def ports(self) -> Sequence[Port]:
        return [self.port, self.port.beside(-2), self.port.beside(1)]

    def prepare(self) -> None:
        settings = {
            "brokerName": self.name,
            "namesrvAddr": self.name_server.address,
            "listenPort": self.port.number,
            "autoCreateTopicEnable": "false",
            "waitTimeMillsInSendQueue": 5000,
            **self.settings,
        }
        lines = "".join(f"{key}={value}\n" for key, value in settings.items())
        (self.folder / "broker.conf").write_text(BROKER_SETTINGS + lines)
        write_log_settings(self.folder, "broker", self.version)

    def command(self) -> Sequence[str]:
        heap = ["-Xmx256m", "-XX:MaxDirectMemorySize=512m", "-XX:TieredStopAtLevel=1"]
        main = "org.apache.rocketmq.broker.BrokerStartup"
        settings = str(self.folder / "broker.conf")
        return [*rocketmq_java(self.folder, "broker", heap, self.version), main, "-c", settings]

    def environment(self) -> Mapping[str, str]:
        return {"ROCKETMQ_HOME": str(self.folder)}

    def answers(self) -> bool:
        try:
            # Setting the permission makes the broker register immediately.
            remoting.request(
                self.port, RequestCode.UPDATE_BROKER_CONFIG, body=b"brokerPermission=6"
            )
            brokers = remoting.request(self.name_server, RequestCode.GET_BROKER_CLUSTER_INFO)
        except RemotingError:
            return False
        return self.url in brokers.body.decode()

    def clean_up(self) -> None:
        return


@dataclass
class Cluster:
    """A running name server and the brokers that were added to it."""

    folder: Path
    name_server: Port
    _stack: ExitStack
    brokers: dict[str, Service] = field(default_factory=dict)
    proxy_remoting: str = ""  # the remoting address of the last proxy that was added
    version: str = VERSION

    def add_broker(self, name: str, settings: Mapping[str, str] | None = None) -> None:
        port = self._stack.enter_context(Port.kept(4)).beside(2)
        folder = self.folder / name
        broker = _Broker(name, folder, port, self.name_server, settings or {}, self.version)
        self.brokers[name] = _start(broker, self._stack)

    def add_proxy(self, settings: Mapping[str, object] | None = None) -> str:
        """Start a proxy in cluster mode and return its gRPC endpoint."""
        port = self._stack.enter_context(Port.kept(RocketMqProxy.ports_in_a_row))
        _start(RocketMqProxy(self.folder / "proxy", port, settings, self.name_server), self._stack)
        self.proxy_remoting = port.beside(1).address
        return port.address

    def create_topic(
        self,
        topic: str,
        *brokers: str,
        pinned: bool = False,
        message_type: MessageType = MessageType.FIFO,
    ) -> None:
        """Create a topic on the given brokers and wait for its route."""
        for name in brokers:
            port = self.brokers[name].server.ports[0]
            update_topic(port, topic, QUEUES_PER_BROKER, message_type)
        if pinned:
            value = ";".join(f"{name}:{QUEUES_PER_BROKER}" for name in brokers)
            fields = {"namespace": "ORDER_TOPIC_CONFIG", "key": topic, "value": value}
            remoting.request(self.name_server, RequestCode.PUT_KV_CONFIG, fields)
        if not holds(lambda: self.live_brokers(topic) == len(brokers), _ROUTE_LIMIT):
            raise TimeoutError(f"topic {topic} has no complete route after {_ROUTE_LIMIT}")

    def create_group(self, group: str) -> None:
        for broker in self.brokers.values():
            create_consumer_group(group, orderly=True, broker=broker.server.ports[0])

    def mqadmin(self, command: str, *arguments: str) -> str:
        """Run RocketMQ's tool against this cluster, and return all its output."""
        words = command, "-n", self.name_server.address, *arguments
        return run_mqadmin(self.folder / "mqadmin", words, self.version)

    def live_brokers(self, topic: str) -> int:
        """Return the number of brokers in the topic's route."""
        try:
            route = remoting.request(
                self.name_server, RequestCode.GET_ROUTEINFO_BY_TOPIC, {"topic": topic}
            )
        except RemotingError:
            return 0
        return route.body.count(b'"readQueueNums"')  # RocketMQ 4 does not send valid JSON


def run_mqadmin(folder: Path, arguments: Sequence[str], version: str = VERSION) -> str:
    """Run RocketMQ's tool and return all its output, because it exits with 0 after errors."""
    (folder / TEMPORARY).mkdir(parents=True, exist_ok=True)
    write_log_settings(folder, "tools", version)
    program = rocketmq_java(folder, "tools", ["-XX:TieredStopAtLevel=1"], version)
    main = "org.apache.rocketmq.tools.command.MQAdminStartup"
    return subprocess.check_output(
        [*program, main, *arguments],
        cwd=folder,
        env=os.environ | {"ROCKETMQ_HOME": str(folder)},
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
    )


@contextmanager
def disposable_cluster(folder: Path, version: str = VERSION) -> Iterator[Cluster]:
    """Start a name server. On exit, kill it and every server that was added."""
    with ExitStack() as stack:
        port = stack.enter_context(Port.kept())
        _start(RocketMqNameServer(folder / "name-server", port, version), stack)
        yield Cluster(folder, port, stack, version=version)


def _start(server: IServer, stack: ExitStack) -> Service:
    service = Service(server)
    stack.callback(service.kill)
    service.start()
    return service
