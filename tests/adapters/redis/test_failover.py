"""A switchover behind an address that follows the master, and addresses that are not a master."""

import contextlib
import datetime as dt
import subprocess
from collections.abc import Iterator
from pathlib import Path

import attrs
import pytest
import redis

from pragmatic_ddd.errors import BrokerUnavailableError, ConfigurationError, InfrastructureError
from pragmatic_ddd_redis.inbox_cache import RedisInboxCache
from tests.services import program
from tests.services.disposable import disposable
from tests.services.port import HOST, Port
from tests.support.shops.redis import OrderPaid, a_client, an_event_manager, entries
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")


def _address(client: "redis.Redis") -> tuple[str, int]:
    return HOST, client.connection_pool.connection_kwargs["port"]


def _is_ready(port: Port) -> bool:
    with contextlib.suppress(OSError):
        return port.answer(b"PING\r\n", 5) == b"+PONG"
    return False


@attrs.frozen
class Pair:
    """A master, its replica, and a proxy that sends new connections to the current master."""

    old: "redis.Redis"
    new: "redis.Redis"
    gate: TcpGate

    @property
    def url(self) -> str:
        return f"redis://{HOST}:{self.gate.port}"

    def switch_over(self) -> None:
        self.old.execute_command("FAILOVER")
        eventually(
            lambda: (
                self.new.info()["role"] == "master"
                and self.old.info()["master_failover_state"] == "no-failover"
            )
        )
        self.gate.server = _address(self.new)


@pytest.fixture
def pair(tmp_path: Path) -> Iterator[Pair]:
    with (
        disposable("redis", tmp_path / "old") as first,
        disposable("redis", tmp_path / "new") as second,
        a_client(first.url) as old,
        a_client(second.url) as new,
        TcpGate(_address(old)) as gate,
    ):
        old.config_set("repl-diskless-sync", "no")
        new.replicaof(*_address(old))
        eventually(lambda: new.info()["master_link_status"] == "up")
        yield Pair(old, new, gate)


@pytest.fixture(scope="module")
def sentinel(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    folder = tmp_path_factory.mktemp("sentinel")
    with Port.kept(1) as port:
        (folder / "conf").write_text(f"port {port.number}\nbind {HOST}\ndir {folder}\n")
        command = [program.path("redis-server"), str(folder / "conf"), "--sentinel"]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
            try:
                eventually(lambda: _is_ready(port))
                yield f"redis://{port.address}"
            finally:
                process.kill()


def test_all_clients_move_to_the_new_master(pair: Pair) -> None:
    handled: list[int] = []
    publisher = an_event_manager("events", url=pair.url)
    consumer = an_event_manager("events", url=pair.url, consumer_group="shop")
    consumer.register_subscriber("count", OrderPaid, lambda event: handled.append(event.total))
    dead_letters = consumer.dead_letter_queue()
    cache = RedisInboxCache.at(pair.url, namespace="shop", timeout=dt.timedelta(seconds=10))
    with publisher, consumer, contextlib.closing(cache):
        publisher.publish(OrderPaid(aggregate_id="1", total=1))
        cache.note("count", "1")
        letter = pair.old.xadd("shop-dead-letter", {"data": "{}"}).decode()
        assert dead_letters.exists()
        eventually(lambda: handled == [1])

        pair.switch_over()

        with pytest.raises(BrokerUnavailableError, match="read only replica"):
            publisher.publish(OrderPaid(aggregate_id="1", total=2))
        publisher.publish(OrderPaid(aggregate_id="1", total=2))
        with pytest.raises(InfrastructureError, match="read only replica"):
            cache.note("count", "2")
        cache.note("count", "2")
        assert dead_letters.discard([letter], lambda _: None) == 1
        eventually(lambda: handled == [1, 2] and consumer.check_health().is_ready, handled.copy)

    assert len(entries(pair.new, "events")) == 2
    assert pair.new.exists("shop:5:count:2")


@pytest.mark.parametrize("serves_stale_data", ["yes", "no"])
def test_one_rejection_closes_every_connection(pair: Pair, serves_stale_data: str) -> None:
    config = an_event_manager("events", url=pair.url).config
    with contextlib.closing(config.connections()) as connections:

        def demote(_: object) -> None:
            """Run while another connection is checked out."""
            connections.execute("PING")
            pair.old.config_set("replica-serve-stale-data", serves_stale_data)
            pair.new.replicaof("NO", "ONE")
            with Port.kept(1) as unused:
                pair.old.replicaof(HOST, unused.number)
            pair.gate.server = _address(pair.new)
            (reply,) = connections.exchange([("XLEN", "a"), ("SET", "a", "1")])[1:]
            assert isinstance(reply, redis.ResponseError)

        connections.exchange([], admit=demote)

        assert connections.execute("SET", "a", "1") == b"OK"


def test_doctor_reports_a_replica(pair: Pair) -> None:
    url = "redis://{}:{}".format(*_address(pair.new))

    (finding,) = an_event_manager("events", url=url, durability="memory").diagnose(["events"])

    assert (finding.severity, "is a replica" in finding.problem) == ("error", True)


@pytest.mark.parametrize("durability", ["append-only", "memory"])
def test_a_sentinel_is_named_at_startup_and_by_doctor(sentinel: str, durability: str) -> None:
    manager = an_event_manager("events", url=sentinel, durability=durability)

    (finding,) = manager.diagnose(["events"])

    assert (finding.severity, "is a Redis Sentinel" in finding.problem) == ("error", True)
    assert "follows the master" in finding.fix
    with pytest.raises(ConfigurationError, match="is a Redis Sentinel"):
        manager.start()


def test_a_sentinel_is_named_by_the_other_clients(sentinel: str) -> None:
    (finding,) = an_event_manager("events", url=f"{sentinel}/1").diagnose(["events"])
    assert "Sentinel" in finding.problem

    with pytest.raises(InfrastructureError, match="Sentinel"):
        an_event_manager("events", url=sentinel, consumer_group="a").dead_letter_queue().exists()

    cache = RedisInboxCache.at(sentinel, namespace="shop", timeout=dt.timedelta(seconds=10))
    with contextlib.closing(cache), pytest.raises(InfrastructureError, match="Sentinel"):
        cache.is_known("count", "1")
