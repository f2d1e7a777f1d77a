"""A disposable RocketMQ cluster in controller mode: a name server, a master and a replica."""

import datetime as dt
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.services import remoting
from tests.services.error import ServiceError
from tests.services.port import Port
from tests.services.remoting import RemotingError, RequestCode
from tests.services.rocketmq import VERSION, RocketMqNameServer
from tests.services.rocketmq_cluster import Cluster
from tests.services.service import Service
from tests.support.waiting import holds

_BROKER_NAME = "broker-a"
_LIMIT = dt.timedelta(minutes=2)


class _NameServerWithController(RocketMqNameServer):
    """The controller runs in the name server's JVM, and listens on the next port."""

    @property
    def ports(self) -> Sequence[Port]:
        return [self._port, self._port.beside(1)]

    def prepare(self) -> None:
        super().prepare()
        with self._settings.open("a") as settings:
            settings.write(
                "enableControllerInNamesrv=true\n"
                "controllerDLegerGroup=controllers\n"
                f"controllerDLegerPeers=n0-{self.ports[1].address}\n"
                "controllerDLegerSelfId=n0\n"
                f"mappedFileSize={16 * 1024 * 1024}\n"
            )


@dataclass(frozen=True)
class ReplicatedRocketMq:
    """Two running brokers with one name, of which the controller elects the master."""

    name_server: Port
    controller: Port
    brokers: Sequence[Service]

    @property
    def url(self) -> str:
        return f"rocketmq://{self.name_server.address}"

    def master(self) -> Service | None:
        """Return the broker that the controller has elected, if any."""
        address = self._sync_state().get("masterAddress")
        return next((broker for broker in self.brokers if broker.url == address), None)

    def wait_for_new_master(self, old: Service) -> None:
        self._wait(lambda: self.master() not in (None, old), "a new master")

    def wait_until_in_sync(self) -> None:
        """Wait until the controller could elect either broker."""
        self._wait(
            lambda: len(self._sync_state()["inSyncReplicas"]) == len(self.brokers),
            "the replica to catch up",
        )

    def wait_for_topic(self, topic: str) -> None:
        """Wait until the replica has copied a new topic, which it does about every ten seconds."""

        def is_copied() -> bool:
            try:
                for broker in self.brokers:
                    port = broker.server.ports[0]
                    remoting.request(port, RequestCode.GET_TOPIC_CONFIG, {"topic": topic})
            except RemotingError:
                return False
            return True

        self._wait(is_copied, f"the replica to copy the topic {topic}")

    def _sync_state(self) -> dict[str, Any]:
        names = json.dumps([_BROKER_NAME]).encode()
        code = RequestCode.CONTROLLER_GET_SYNC_STATE_DATA
        response = remoting.request(self.controller, code, body=names)
        state: dict[str, Any] = json.loads(response.body)["replicasInfoTable"][_BROKER_NAME]
        return state

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        if not holds(condition, _LIMIT):
            raise ServiceError(f"waited {_LIMIT} for {what}")


@contextmanager
def replicated_rocketmq(
    folder: Path, settings: Mapping[str, str] | None = None, version: str = VERSION
) -> Iterator[ReplicatedRocketMq]:
    """Start the three servers on free ports, and kill them on exit.

    Args:
        folder: For their data and logs.
        settings: Further settings of both brokers. By default, a send waits for the replica.
        version: The RocketMQ release.
    """
    with Port.kept(2) as port, ExitStack() as stack:
        name_server = Service(_NameServerWithController(folder / "name-server", port, version))
        stack.callback(name_server.kill)
        name_server.start()
        controller = port.beside(1)
        broker_settings = {
            "brokerName": _BROKER_NAME,
            "brokerId": "-1",  # the controller assigns the ids and the roles
            "brokerRole": "SLAVE",
            "enableControllerMode": "true",
            "controllerAddr": controller.address,
            "allAckInSyncStateSet": "true",
            **(settings or {}),
        }
        cluster = Cluster(folder, port, stack, version=version)
        for name in ("broker-1", "broker-2"):
            cluster.add_broker(name, broker_settings)
        replicated = ReplicatedRocketMq(port, controller, list(cluster.brokers.values()))
        replicated.wait_until_in_sync()
        yield replicated
