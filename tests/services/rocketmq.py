"""RocketMQ 5: a name server, and a broker with the gRPC proxy in the same JVM.

    build/services/rocketmq/jars-<version>          what both run from
    build/services/rocketmq/tls                     their self-signed certificate
    build/services/<name>/logs/rocketmqlogs         what they log

The proxy's ports and the broker's second one listen on every interface, whatever is set. So do all
ports of RocketMQ 4, which only disposable clusters run.
"""

import json
import os
import signal
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.services import maven, remoting
from tests.services.error import ServiceError
from tests.services.folder import STATE, exclusive, make_whole
from tests.services.java import java
from tests.services.port import HOST, Port
from tests.services.process import Process, run
from tests.services.remoting import RemotingError, RequestCode

VERSION = "5.5.0"
VERSION_4 = "4.9.7"
CLUSTER = "DefaultCluster"

_SHARED = STATE / "rocketmq"
PACKAGES = {"java": "default-jre-headless", "mvn": "maven", "openssl": "openssl"}

# In its default test mode, a server generates an RSA key for each listener at each start, which
# takes most of the CPU time of the start.
_CERTIFICATE = _SHARED / "tls" / "server.crt"
_KEY = _CERTIFICATE.with_suffix(".key")
PROXY_TLS_SETTINGS = {
    "tlsTestModeEnable": False,
    "tlsCertPath": str(_CERTIFICATE),
    "tlsKeyPath": str(_KEY),
}

# Each checkpoint of the timer scans its whole wheel. At the default of one a second, an idle broker
# uses a fifth of a core. Delayed messages do not wait for a checkpoint.
BROKER_SETTINGS = f"""\
brokerClusterName={CLUSTER}
brokerName=broker-a
brokerId=0
brokerIP1={HOST}
brokerIP2={HOST}
bindAddress={HOST}
autoCreateTopicEnable=true
autoCreateSubscriptionGroup=true
defaultTopicQueueNums=4
mappedFileSizeCommitLog=67108864
mappedFileSizeConsumeQueue=600000
mappedFileSizeTimerLog=10485760
maxHashSlotNum=10000
maxIndexNum=40000
timerFlushIntervalMs=60000
"""

_LOG_SETTINGS_4 = """\
<configuration>
  <appender name="file" class="ch.qos.logback.core.FileAppender">
    <file>${user.home}/logs/rocketmq.log</file>
    <encoder><pattern>%d %p %c %m%n</pattern></encoder>
  </appender>
  <root level="INFO"><appender-ref ref="file"/></root>
</configuration>
"""


def name_server_port() -> Port:
    """Return where clients ask for routes."""
    return Port.of("rocketmq-namesrv", 9876)


def broker_port() -> Port:
    """Return where clients of the remoting protocol send to."""
    return Port.of("rocketmq-broker", 10911)


def grpc_port() -> Port:
    """Return where clients of the gRPC protocol send to."""
    return Port.of("rocketmq-grpc", 8081)


class RocketMqNameServer:
    """Tells clients which broker has a topic."""

    name = "rocketmq-namesrv"
    stop_signal = signal.SIGTERM

    def __init__(
        self, folder: Path | None = None, port: Port | None = None, version: str = VERSION
    ) -> None:
        self._version = version
        self._port = port or name_server_port()
        self.folder = folder or STATE / self.name
        self._settings = self.folder / "namesrv.conf"

    @property
    def url(self) -> str:
        return self._port.address

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port]

    @property
    def packages(self) -> Mapping[str, str]:
        return PACKAGES

    def prepare(self) -> None:
        fetch_jars(self._version)
        create_certificate()
        self._settings.write_text(
            f"bindAddress={HOST}\nlistenPort={self._port.number}\norderMessageEnable=true\n"
        )
        write_log_settings(self.folder, "namesrv", self._version)

    def command(self) -> Sequence[str]:
        heap = ["-Xms32m", "-Xmx128m", "-XX:TieredStopAtLevel=1"]
        main = "org.apache.rocketmq.namesrv.NamesrvStartup"
        program = rocketmq_java(self.folder, "namesrv", heap, self._version)
        return [*program, main, "-c", str(self._settings)]

    def environment(self) -> Mapping[str, str]:
        return {"ROCKETMQ_HOME": str(self.folder)}

    def answers(self) -> bool:
        return _registered(self._port) is not None

    def clean_up(self) -> None:
        return


class RocketMqBroker:
    """Keeps the messages. Ready once the name server, which must run, gives out its address."""

    name = "rocketmq-broker"
    stop_signal = signal.SIGTERM

    def __init__(self) -> None:
        self._port = broker_port()
        self._grpc = grpc_port()
        self._remoting_proxy = Port.of("rocketmq-remoting", 18080)
        self._name_server = name_server_port()
        self.folder = STATE / self.name
        self._settings = self.folder / "broker.conf"
        self._proxy_settings = self.folder / "proxy.json"

    @property
    def url(self) -> str:
        return f"{self._port.address} grpc://{self._grpc.address}"

    @property
    def ports(self) -> Sequence[Port]:
        beside = (self._port.beside(-2), self._port.beside(1))
        return [self._port, *beside, self._grpc, self._remoting_proxy]

    @property
    def packages(self) -> Mapping[str, str]:
        return PACKAGES

    def prepare(self) -> None:
        self._reject_foreign_name_server()
        fetch_jars()
        create_certificate()
        data = self.folder / "data"
        own = {
            "namesrvAddr": self._name_server.address,
            "listenPort": self._port.number,
            "storePathRootDir": data,
            "storePathCommitLog": data / "commitlog",
            "waitTimeMillsInSendQueue": 30_000,  # after the default 200 ms, a send fails as busy
        }
        lines = "".join(f"{key}={value}\n" for key, value in own.items())
        self._settings.write_text(BROKER_SETTINGS + lines)
        proxy = {
            "rocketMQClusterName": CLUSTER,
            "localServeAddr": HOST,
            "grpcServerPort": self._grpc.number,
            "remotingListenPort": self._remoting_proxy.number,
            "grpcShutdownTimeSeconds": 2,
            # So that tests need not wait: by default 5 s, and 20 s.
            "grpcClientConsumerMinLongPollingTimeoutMillis": 100,
            "topicRouteServiceCacheRefreshSeconds": 1,
            **PROXY_TLS_SETTINGS,
        }
        self._proxy_settings.write_text(json.dumps(proxy))

    def command(self) -> Sequence[str]:
        heap = ["-Xms256m", "-Xmx256m", "-XX:MaxDirectMemorySize=512m"]
        main = "org.apache.rocketmq.proxy.ProxyStartup"
        proxy = ["-pm", "local", "-n", self._name_server.address, "-pc", str(self._proxy_settings)]
        broker = ["-bc", str(self._settings)]
        return [*rocketmq_java(self.folder, "proxy", heap), main, *proxy, *broker]

    def environment(self) -> Mapping[str, str]:
        return {"ROCKETMQ_HOME": str(self.folder)}

    def answers(self) -> bool:
        return self._runs() and self._grpc.accepts() and self._is_registered()

    def clean_up(self) -> None:
        return

    def _reject_foreign_name_server(self) -> None:
        ours = Process.read(STATE / RocketMqNameServer.name / "pid")
        listener = self._name_server.listener()
        if listener is not None and (ours is None or ours.pid != listener):
            raise ServiceError(
                f"port {self._name_server.number} is in use by a process outside this checkout; "
                f"set {self._name_server.variable} to a free port"
            )

    def _runs(self) -> bool:
        try:
            remoting.request(self._port, RequestCode.GET_BROKER_RUNTIME_INFO)
        except RemotingError:
            return False
        return True

    def _is_registered(self) -> bool:
        if self._port.address in (_registered(self._name_server) or ""):
            return True
        # It would register 10 s after its start; a permission that is set makes it do so now.
        remoting.request(self._port, RequestCode.UPDATE_BROKER_CONFIG, body=b"brokerPermission=6\n")
        return self._port.address in (_registered(self._name_server) or "")


def _registered(name_server: Port) -> str | None:
    """Return what the name server knows of its brokers, or None when it is not ready."""
    try:
        answer = remoting.request(name_server, RequestCode.GET_BROKER_CLUSTER_INFO)
    except RemotingError:
        return None
    return answer.body.decode()


def fetch_jars(version: str = VERSION) -> None:
    """Download the RocketMQ jars if they are missing. They include ``mqadmin``."""
    names = ("namesrv", "broker" if _is_version_4(version) else "proxy")
    with exclusive(_SHARED):
        fetch = partial(
            maven.fetch,
            artifacts=[f"org.apache.rocketmq:rocketmq-{name}:{version}" for name in names],
            log=_SHARED / "maven.log",
        )
        make_whole(_jars(version), fetch)


def create_certificate() -> None:
    """Create the self-signed certificate of all servers if it is missing."""

    def create(folder: Path) -> None:
        request = ["req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "3650"]
        files = ["-keyout", _KEY.name, "-out", _CERTIFICATE.name]
        command = ["openssl", *request, "-subj", "/CN=localhost", *files]
        run(command, log=_SHARED / "openssl.log", cwd=folder)

    with exclusive(_SHARED):
        make_whole(_CERTIFICATE.parent, create)


def write_log_settings(folder: Path, log_settings: str, version: str) -> None:
    """Write the file that RocketMQ 4 needs to start. RocketMQ 5 has it in its jars."""
    if _is_version_4(version):
        (folder / "conf").mkdir(exist_ok=True)
        (folder / "conf" / f"logback_{log_settings}.xml").write_text(_LOG_SETTINGS_4)


def rocketmq_java(
    folder: Path, log_settings: str, options: Sequence[str], version: str = VERSION
) -> list[str]:
    """Return the beginning of a command: Java with the jars, logging into a folder."""
    own = [
        "-Djava.net.preferIPv4Stack=true",
        f"-Duser.home={folder}",  # where its logs go
        f"-Drmq.logback.configurationFile=rmq.{log_settings}.logback.xml",
    ]
    # The command line would override the certificate that a test has chosen.
    if "-Dtls.server.certPath" not in os.environ.get("JAVA_TOOL_OPTIONS", ""):
        own += [
            "-Dtls.test.mode.enable=false",
            f"-Dtls.server.certPath={_CERTIFICATE}",
            f"-Dtls.server.keyPath={_KEY}",
        ]
    if _is_version_4(version):  # it unmaps files through internals that Java 17 has closed
        packages = ("java.nio", "sun.nio.ch", "jdk.internal.ref")
        own += [f"--add-opens=java.base/{package}=ALL-UNNAMED" for package in packages]
    return java(_jars(version), folder, [*options, *own])


def _jars(version: str) -> Path:
    return _SHARED / f"jars-{version}"


def _is_version_4(version: str) -> bool:
    return version.startswith("4.")
