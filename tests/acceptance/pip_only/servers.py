"""A name server and a broker that create nothing by themselves. They use fixed ports.

They listen on every interface, so start them only in a network namespace that has just loopback.
"""

import json
import signal
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pragmatic_ddd_rocketmq_remoting.connection import request
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials
from tests.services import maven, remoting, rocketmq
from tests.services.folder import STATE, exclusive, make_whole
from tests.services.java import java
from tests.services.port import HOST, Port
from tests.services.service import Service

VERSIONS = (rocketmq.VERSION, "4.9.7")
NAME_SERVER, BROKER, PROXY = (Port.of(f"pip-only-{n}", n) for n in (9876, 10911, 8081))
ADMIN = Credentials("operator", "operator-secret")
USER = Credentials("shop-user", "shop-secret")

_AUTH = "org.apache.rocketmq.auth"
_CREATE_USER, _CREATE_ACL = 3001, 3006
_LOGBACK = """<configuration>
<appender name="out" class="ch.qos.logback.core.ConsoleAppender">
<encoder><pattern>%d %p %m%n</pattern></encoder></appender>
<root level="WARN"><appender-ref ref="out"/></root></configuration>"""


def jars(version):
    """Return the folder of a release's servers and Java client, which Maven fills if needed."""
    folder = STATE / "rocketmq" / f"jars-{version}"
    if has_proxy(version):
        rocketmq.fetch_jars()
        return folder
    artifacts = [f"org.apache.rocketmq:rocketmq-{name}:{version}" for name in ("namesrv", "broker")]
    with exclusive(folder.parent):
        fetch = partial(maven.fetch, artifacts=artifacts, log=folder.parent / "maven.log")
        make_whole(folder, fetch)
    return folder


def has_proxy(version):
    return version == rocketmq.VERSION


def java_command(version, folder):
    options = ["-Xmx384m", "-XX:TieredStopAtLevel=1", "-Djava.net.preferIPv4Stack=true"]
    options += [f"--add-opens=java.base/{name}=ALL-UNNAMED" for name in ("java.nio", "sun.nio.ch")]
    return java(jars(version), folder, [*options, f"-Duser.home={folder}"])


@dataclass
class _Server:
    name: str
    folder: Path
    version: str
    arguments: list[str]
    files: dict[str, str]
    ports: list[Port]
    ready_text: str  # in the name server's list of brokers

    stop_signal = signal.SIGTERM

    def prepare(self):
        (self.folder / "conf").mkdir(exist_ok=True)
        for name, text in (self.files | {f"logback_{self.name}.xml": _LOGBACK}).items():
            (self.folder / "conf" / name).write_text(text)

    def command(self):
        return [*java_command(self.version, self.folder), *self.arguments]

    def environment(self):
        return {"ROCKETMQ_HOME": str(self.folder)}

    def answers(self):
        brokers = remoting.request(NAME_SERVER, remoting.RequestCode.GET_BROKER_CLUSTER_INFO)
        return self.ready_text in brokers.body.decode() and all(p.accepts() for p in self.ports)

    def clean_up(self):
        return


@contextmanager
def running(folder, version, *, has_acl):
    """Run the servers. With ACLs, ``ADMIN`` may do anything; ``USER`` may publish and subscribe."""
    main = ["org.apache.rocketmq.namesrv.NamesrvStartup"]
    name_server = _Server("namesrv", folder / "namesrv", version, main, {}, [NAME_SERVER], "")
    with ExitStack() as stack:
        for server in (name_server, _broker(folder / "broker", version, has_acl)):
            service = Service(server)
            stack.callback(service.kill)
            service.start()
        if has_acl and has_proxy(version):
            _add_user()
        yield


def _broker(folder, version, has_acl):
    settings = {
        "namesrvAddr": NAME_SERVER.address,
        "autoCreateTopicEnable": "false",
        "autoCreateSubscriptionGroup": "false",
        "waitTimeMillsInSendQueue": 5000,
    }
    if has_proxy(version):
        proxy = {"rocketMQClusterName": rocketmq.CLUSTER, "localServeAddr": HOST}
        if has_acl:
            settings |= _acl_2(f"{_AUTH}.{{0}}.provider.Local{{1}}MetadataProvider")
            account = {"username": ADMIN.access_key, "password": ADMIN.secret_key}
            settings["initAuthenticationUser"] = json.dumps(account)
            proxy |= _acl_2("org.apache.rocketmq.proxy.auth.Proxy{1}MetadataProvider")
        files, ports = {"proxy.json": json.dumps(proxy)}, [BROKER, PROXY]
        main = ["org.apache.rocketmq.proxy.ProxyStartup", "-pm", "local", "-n", NAME_SERVER.address]
        main += ["-pc", str(folder / "conf/proxy.json"), "-bc"]
    else:
        settings["aclEnable"] = str(has_acl).lower()
        files, ports = {"plain_acl.yml": _acl_1()}, [BROKER]
        main = ["org.apache.rocketmq.broker.BrokerStartup", "-c"]
    lines = "".join(f"{key}={value}\n" for key, value in settings.items())
    files["broker.conf"] = rocketmq.BROKER_SETTINGS + lines
    arguments = [*main, str(folder / "conf/broker.conf")]
    return _Server("broker", folder, version, arguments, files, ports, BROKER.address)


def _acl_1():
    user = {"defaultTopicPerm": "PUB|SUB", "defaultGroupPerm": "SUB"}
    accounts = [
        {"accessKey": account.access_key, "secretKey": account.secret_key, **rights}
        for account, rights in ((ADMIN, {"admin": True}), (USER, user))
    ]
    return json.dumps({"accounts": accounts})  # JSON is valid YAML


def _acl_2(metadata_provider):
    settings = {}
    for step in ("authentication", "authorization"):
        settings[f"{step}Enabled"] = "true"
        settings[f"{step}Provider"] = f"{_AUTH}.{step}.provider.Default{step.title()}Provider"
        settings[f"{step}MetadataProvider"] = metadata_provider.format(step, step.title())
    return settings


def _add_user():
    name, subject = USER.access_key, f"User:{USER.access_key}"
    user = {"username": name, "password": USER.secret_key, "userType": "Normal"}
    entries = [
        {"resource": resource, "actions": ["Pub", "Sub", "Get"], "decision": "Allow"}
        for resource in ("Topic:*", "Group:*")
    ]
    acl = {"subject": subject, "policies": [{"policyType": "Custom", "entries": entries}]}
    for code, fields, body in (
        (_CREATE_USER, {"username": name}, user),
        (_CREATE_ACL, {"subject": subject}, acl),
    ):
        content, address = json.dumps(body).encode(), (HOST, BROKER.number)
        response = request(
            address, code, fields, body=content, timeout_seconds=30, credentials=ADMIN
        )
        assert response.code == 0, response.error
