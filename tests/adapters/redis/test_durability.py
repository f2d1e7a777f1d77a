"""What a receipt is worth: asked for, and refused where the server gives less."""

import datetime as dt
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import redis

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_redis import RedisStartError
from tests.adapters.redis.consumer_process import eventually
from tests.services.disposable import disposable
from tests.services.port import Port
from tests.services.redis import Redis
from tests.services.service import Service
from tests.support.shops.redis import (
    OrderPaid,
    a_client,
    a_stored_event,
    an_event_manager,
    entries,
    unique,
)

pytestmark = pytest.mark.service("redis")

_SHORT = dt.timedelta(milliseconds=500)
_WAITAOF_SINCE = (7, 2)


class ClusterServer(Redis):
    """One server of a cluster."""

    def command(self) -> Sequence[str]:
        # The default, port + 10000, is in the ephemeral range, where a client may be using it.
        bus = str(self.ports[0].beside(1).number)
        return [*super().command(), "--cluster-enabled", "yes", "--cluster-port", bus]


class SlowlyLoadingServer(Redis):
    """A server that needs 200 microseconds to load each command of its append-only file."""

    def command(self) -> Sequence[str]:
        return [*super().command(), "--key-load-delay", "200"]


@pytest.fixture
def own(tmp_path: Path) -> Iterator[Service]:
    """A server that nobody else uses."""
    with disposable("redis", tmp_path / "own") as service:
        yield service


@pytest.fixture
def own_client(own: Service) -> Iterator["redis.Redis"]:
    with a_client(own.url) as client:
        yield client


def test_a_server_without_an_append_only_file_is_rejected(
    own: Service, own_client: "redis.Redis"
) -> None:
    own_client.config_set("appendonly", "no")

    with pytest.raises(ConfigurationError, match=r"redis\.durability = append-only.*appendonly"):
        an_event_manager("shop", url=own.url).start()


def test_a_server_that_is_loading_its_append_only_file_is_only_unavailable(tmp_path: Path) -> None:
    """Until it has loaded the file, Redis reports that it has none."""
    service = Service(SlowlyLoadingServer(tmp_path, Port.free(1)))
    try:
        service.start()
        with a_client(service.url) as client, ThreadPoolExecutor() as pool:
            client.eval("for _ = 1, 100000 do redis.call('INCR', 'count') end", 0)
            service.stop()
            restart = pool.submit(service.start)
            eventually(lambda: _is_loading(client))

            with pytest.raises(RedisStartError, match="loading its data"):
                an_event_manager("shop", url=service.url, check_at_start=True).start()
            with an_event_manager("shop", url=service.url) as manager:
                with pytest.raises(BrokerUnavailableError, match="loading its data"):
                    manager.publish(OrderPaid(aggregate_id="order-1"))
                client.config_set("key-load-delay", 0)
                restart.result()
                assert manager.publish(OrderPaid(aggregate_id="order-1")).text
    finally:
        service.kill()


def _is_loading(client: "redis.Redis") -> bool:
    try:
        return client.info("persistence")["loading"] == 1
    except redis.ConnectionError:
        return False


@pytest.mark.parametrize("durability", ["memory", "append-only"])
def test_a_server_that_is_busy_with_a_script_is_only_unavailable(
    own: Service, own_client: "redis.Redis", durability: str
) -> None:
    own_client.config_set("lua-time-limit", 1)
    manager = an_event_manager("shop", url=own.url, durability=durability)
    with a_client(own.url) as other_client, ThreadPoolExecutor() as pool:
        script = pool.submit(other_client.eval, "while true do end", 0)
        try:
            eventually(lambda: _is_busy(own_client))
            (finding,) = manager.diagnose(["shop"])
            manager.start()
            with pytest.raises(BrokerUnavailableError, match="BUSY"):
                manager.publish(OrderPaid(aggregate_id="order-1"))
        finally:
            own_client.script_kill()
        assert "killed" in str(script.exception())

    try:
        assert manager.publish(OrderPaid(aggregate_id="order-1")).text
    finally:
        manager.shutdown()
    assert "BUSY" in finding.problem
    assert finding.fix.startswith("wait until")


def _is_busy(client: "redis.Redis") -> bool:
    try:
        client.exists("shop")
    except redis.ResponseError as error:
        return str(error).startswith("BUSY")
    return False


def test_a_server_that_evicts_streams_is_rejected(own: Service, own_client: "redis.Redis") -> None:
    own_client.config_set("maxmemory-policy", "allkeys-lru")
    with an_event_manager("shop", url=own.url):
        pass  # it has no bound, so that it is never full
    own_client.config_set("maxmemory", "100mb")

    with pytest.raises(ConfigurationError, match=r"append-only.*maxmemory-policy allkeys-lru"):
        an_event_manager("shop", url=own.url).start()
    own_client.config_set("maxmemory-policy", "noeviction")
    with an_event_manager("shop", url=own.url):
        pass


@pytest.mark.parametrize("durability", ["memory", "append-only"])
def test_redis_cluster_is_rejected(tmp_path: Path, durability: str) -> None:
    service = Service(ClusterServer(tmp_path, Port.free(2)))
    try:
        service.start()
        with pytest.raises(ConfigurationError, match="Redis Cluster"):
            an_event_manager("shop", url=service.url, durability=durability).start()
    finally:
        service.kill()


def test_memory_durability_accepts_a_server_without_an_append_only_file(
    own: Service, own_client: "redis.Redis"
) -> None:
    own_client.config_set("appendonly", "no")

    with an_event_manager("shop", url=own.url, durability="memory") as manager:
        assert manager.publish(OrderPaid(aggregate_id="order-1")).text
        assert not manager.durability.survives_process_crash
        assert manager.durability.name == "memory"


def test_a_check_missed_at_startup_runs_before_the_first_publish(
    own: Service,
) -> None:
    """No event is sent to a server that would lose it, and none loses an attempt."""
    url = own.url
    own.kill()
    with an_event_manager("shop", url=url, send_timeout=_SHORT) as manager:
        with pytest.raises(BrokerUnavailableError, match="Connect"):
            manager.publish_stored(a_stored_event())
        own.start()
        with a_client(url) as client:
            client.config_set("appendonly", "no")
            with pytest.raises(BrokerUnavailableError, match="no append-only file"):
                manager.publish_stored(a_stored_event())
            assert client.exists("shop") == 0
            client.config_set("appendonly", "yes")
            assert manager.publish_stored(a_stored_event()).text


def test_publishing_stops_if_the_server_restarts_with_weaker_settings(own: Service) -> None:
    with an_event_manager("shop", url=own.url) as manager:
        assert manager.publish_stored(a_stored_event()).text
        own.kill()
        own.start()
        with a_client(own.url) as client:
            client.config_set("appendonly", "no")
            client.flushall()
            for _ in range(2):
                with pytest.raises(BrokerUnavailableError, match="no append-only file"):
                    manager.publish_stored(a_stored_event())
            assert client.dbsize() == 0
            client.config_set("appendonly", "yes")
            assert manager.publish_stored(a_stored_event()).text


def test_a_connection_is_checked_once(own: Service, own_client: "redis.Redis") -> None:
    with an_event_manager("shop", url=own.url, trim_after=False) as manager:
        manager.publish_stored(a_stored_event())
        own_client.config_resetstat()
        manager.publish_stored(a_stored_event())

        assert "cmdstat_info" not in own_client.info("commandstats")


def test_check_at_start_fails_if_the_server_is_unreachable() -> None:
    manager = an_event_manager("shop", url="redis://127.0.0.1:1", check_at_start=True)

    with pytest.raises(RedisStartError, match=r"Redis at 127\.0\.0\.1:1"):
        manager.start()


def test_publishing_waits_for_replicas(
    own: Service, own_client: "redis.Redis", tmp_path: Path
) -> None:
    topic = unique("events")
    # Keep the default timeout: an idle Redis ends WAIT up to 100 ms late, which a short one misses.
    with an_event_manager(topic, url=own.url, replicas=1) as manager:
        with pytest.raises(EventUnconfirmedError, match="0 of 1 replicas"):
            manager.publish_stored(a_stored_event())
        assert manager.durability.survives_node_loss
        with disposable("redis", tmp_path / "replica") as replica:
            (port,) = own.server.ports
            with a_client(replica.url) as client:
                client.replicaof("127.0.0.1", str(port.number))
                messages = [a_stored_event(aggregate_id=f"o-{number}") for number in range(10)]

                def are_confirmed() -> bool:
                    answers = manager.publish_many(messages)
                    return all(isinstance(answer, Receipt) for answer in answers)

                eventually(are_confirmed, lambda: own_client.info("replication"))
                assert len(entries(client, topic)) >= 11  # on the replica


def test_a_read_only_replica_is_an_outage(own: Service, tmp_path: Path) -> None:
    with disposable("redis", tmp_path / "replica") as replica:
        (port,) = own.server.ports
        with a_client(replica.url) as client:
            client.replicaof("127.0.0.1", str(port.number))
        with (
            an_event_manager("shop", url=replica.url) as manager,
            pytest.raises(BrokerUnavailableError, match="read only"),
        ):
            manager.publish_stored(a_stored_event())


def test_a_server_out_of_memory_is_an_outage(own: Service, own_client: "redis.Redis") -> None:
    with an_event_manager("shop", url=own.url) as manager:
        own_client.config_set("maxmemory", "1")
        own_client.config_set("maxmemory-policy", "noeviction")
        with pytest.raises(BrokerUnavailableError, match="maxmemory"):
            manager.publish_stored(a_stored_event())
        own_client.config_set("maxmemory", "0")
        assert manager.publish_stored(a_stored_event()).text


def test_synced_durability_requires_waitaof_and_survives_power_loss(
    own: Service, own_client: "redis.Redis"
) -> None:
    """On a server that has no WAITAOF yet the start says what it takes."""
    manager = an_event_manager("shop", url=own.url, durability="synced")
    if not _has_waitaof(own_client):
        with pytest.raises(ConfigurationError, match=r"7\.2.*WAITAOF"):
            manager.start()
        return
    with manager:
        answers = manager.publish_many(
            [a_stored_event(aggregate_id=f"o-{number}") for number in range(10)]
        )
        assert all("on shop" in getattr(answer, "text", "") for answer in answers)
        assert manager.durability.survives_power_loss


@pytest.mark.parametrize("serves_stale_data", ["yes", "no"])
def test_a_demoted_master_is_only_unavailable_for_synced_durability(
    own: Service, own_client: "redis.Redis", tmp_path: Path, serves_stale_data: str
) -> None:
    if not _has_waitaof(own_client):
        pytest.skip("this server has no WAITAOF")
    with disposable("redis", tmp_path / "master") as master:
        (port,) = master.server.ports
        master.stop()  # so that the replica's link stays down
        own_client.config_set("replica-serve-stale-data", serves_stale_data)
        own_client.replicaof("127.0.0.1", str(port.number))

        with an_event_manager("shop", url=own.url, durability="synced") as manager:
            with pytest.raises(BrokerUnavailableError, match=r"replica|MASTER"):
                manager.publish_stored(a_stored_event())
            (finding,) = manager.diagnose(["shop"])
            assert "set redis.url to the master" in finding.fix
            own_client.replicaof("NO", "ONE")
            assert manager.publish_stored(a_stored_event()).text


def _has_waitaof(client: "redis.Redis") -> bool:
    version = str(client.info("server")["redis_version"])
    return tuple(map(int, version.split(".")[:2])) >= _WAITAOF_SINCE
