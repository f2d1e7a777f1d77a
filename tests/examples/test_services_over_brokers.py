"""The order and shipping services as separate processes on every broker."""

import os
import secrets
import signal
import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests import servers
from tests.acceptance.brokers.catalogue import broker
from tests.services.disposable import disposable

TOPIC = "shop-orders"
TIMEOUT_SECONDS = 120
EVERY_BROKER = [
    pytest.param("rocketmq", marks=pytest.mark.service("rocketmq")),
    pytest.param("rocketmq_grpc", marks=pytest.mark.service("rocketmq-grpc", "grpc-python")),
    pytest.param("kafka", marks=pytest.mark.service("kafka")),
    pytest.param("rabbitmq", marks=pytest.mark.service("rabbitmq")),
    pytest.param("redis", marks=pytest.mark.service("redis")),
]
_URLS: dict[str, Callable[[], str]] = {
    "rocketmq": lambda: f"rocketmq://{servers.rocketmq_name_server()}",
    "rocketmq_grpc": lambda: f"rocketmq+grpc://{servers.rocketmq_grpc_endpoint()}",
    "kafka": lambda: f"kafka://{servers.kafka_bootstrap()}",
    "rabbitmq": servers.rabbitmq_url,
    "redis": servers.redis_url,
}


class Services:
    """The processes of one test, over one broker."""

    def __init__(self, name: str, folder: Path, url: str | None = None) -> None:
        self.python = str(broker(name).python)
        self.folder = folder
        self.orders, self.shipping = folder / "orders.db", folder / "shipping.db"
        url, group = url or _URLS[name](), secrets.token_hex(4)
        for service in ("warehouse", "fulfilment"):
            broker(name).create_group(f"{service}-{group}")
        self.environment = os.environ | {
            "SHOP_DATABASE_URL": f"sqlite:///{self.orders}",
            "SHOP_BROKER_URL": url,
            "SHOP_CONSUMER_GROUP": f"warehouse-{group}",
            "SHIPPING_DATABASE_URL": f"sqlite:///{self.shipping}",
            "SHIPPING_BROKER_URL": url,
            "SHIPPING_CONSUMER_GROUP": f"fulfilment-{group}",
            "ROCKETMQ_CLIENT_LOG_DIR": str(folder),
        }
        library = servers.rocketmq_library()
        if library is not None:
            self.environment["PRAGMATIC_DDD_ROCKETMQ_LIBRARY"] = str(library)

    @contextmanager
    def consuming(self, module: str) -> Iterator["subprocess.Popen[str]"]:
        """Start a consumer, wait until it is listening, and check that it exits cleanly."""
        printed = self.folder / f"{module}.log"
        with printed.open("w") as output:
            process = subprocess.Popen(
                [self.python, "-m", module],
                env=self.environment,
                stdout=output,
                stderr=subprocess.STDOUT,
                text=True,
            )
        deadline = time.monotonic() + TIMEOUT_SECONDS
        try:
            while "listening for events" not in printed.read_text():
                assert process.poll() is None, printed.read_text()
                assert time.monotonic() < deadline, printed.read_text()
                time.sleep(0.05)
            yield process
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(timeout=60)
        assert process.returncode == 0, printed.read_text()

    def run_shop(self) -> None:
        """Run the shop once: some orders are placed, paid, shipped, cancelled."""
        done = subprocess.run(
            [self.python, "-m", "examples.order_service.shop"],
            env=self.environment,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert done.returncode == 0, done.stdout + done.stderr
        assert "pending events: 0" in done.stdout

    def run_shop_until(
        self, consumer: "subprocess.Popen[str]", is_done: Callable[[], bool]
    ) -> None:
        """Run the shop repeatedly, because a new consumer group may skip earlier events."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not is_done():
            assert time.monotonic() < deadline
            assert consumer.poll() is None
            self.run_shop()


@pytest.fixture(params=EVERY_BROKER)
def services(request: pytest.FixtureRequest, tmp_path: Path) -> Services:
    broker(request.param).create_topic(TOPIC)
    return Services(request.param, tmp_path)


def test_subscribers_receive_events_through_the_broker(services: Services) -> None:
    def lists_are_filled() -> bool:
        lists = "warehouse_packing_list", "order_list"
        return all(rows(services.orders, f"SELECT * FROM {name}") for name in lists)

    with services.consuming("examples.order_service.consumer") as consumer:
        services.run_shop_until(consumer, lists_are_filled)


def test_each_paid_order_becomes_one_shipment(services: Services) -> None:
    def paid() -> set[str]:
        sent = "SELECT aggregate_id FROM outbox_message WHERE event_type = 'shop.order.paid'"
        return {row[0] for row in rows(services.orders, sent)}

    def prepared() -> dict[str, int]:
        return dict(rows(services.shipping, "SELECT id, labels FROM shipment"))

    def has_shipment() -> bool:
        return bool(paid() & prepared().keys())

    with services.consuming("examples.shipping_service") as consumer:
        services.run_shop_until(consumer, has_shipment)

    assert set(prepared().values()) == {1}


@pytest.mark.service("rabbitmq")
def test_documented_start_order_delivers_all_events_on_a_new_rabbitmq(
    tmp_path: Path,
) -> None:
    with disposable("rabbitmq", tmp_path / "rabbitmq") as empty_broker:
        services = Services("rabbitmq", tmp_path, empty_broker.url)
        with (
            services.consuming("examples.order_service.consumer"),
            services.consuming("examples.shipping_service"),
        ):
            services.run_shop()

    unsent = "SELECT event_type FROM outbox_message WHERE status <> 'SENT'"
    assert rows(services.orders, unsent) == []


def rows(database: Path, statement: str) -> list[tuple[Any, ...]]:
    """Return the query's rows, or an empty list if the table does not exist yet."""
    if not database.exists():
        return []
    with closing(sqlite3.connect(database)) as connection:
        try:
            return connection.execute(statement).fetchall()
        except sqlite3.OperationalError:
            return []
