"""The order and shipping services as separate processes on every broker."""

import os
import secrets
import signal
import sqlite3
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from examples.order_service.infrastructure.tables import metadata
from tests import servers
from tests.acceptance.brokers.catalogue import broker

TIMEOUT_SECONDS = 90
EVERY_BROKER = [
    pytest.param("rocketmq", marks=pytest.mark.service("rocketmq")),
    pytest.param(
        "rocketmq_grpc",
        marks=[pytest.mark.service("rocketmq-grpc", "grpc-python"), pytest.mark.slow],
    ),
    pytest.param("kafka", marks=[pytest.mark.service("kafka"), pytest.mark.slow]),
    pytest.param("rabbitmq", marks=[pytest.mark.service("rabbitmq"), pytest.mark.slow]),
    pytest.param("redis", marks=pytest.mark.service("redis")),
]
_URLS: dict[str, Callable[[], str]] = {
    "rocketmq": lambda: f"rocketmq://{servers.rocketmq_name_server()}",
    "rocketmq_grpc": lambda: f"rocketmq+grpc://{servers.rocketmq_grpc_endpoint()}",
    "kafka": lambda: f"kafka://{servers.kafka_bootstrap()}",
    "rabbitmq": servers.rabbitmq_url,
    "redis": servers.redis_url,
}


@pytest.mark.parametrize("name", EVERY_BROKER)
def test_paid_orders_are_listed_packed_and_shipped(name: str, tmp_path: Path) -> None:
    """Write orders until one reaches every subscriber: a new group may skip the first events."""
    orders, shipping = tmp_path / "orders.db", tmp_path / "shipping.db"
    metadata.create_all(sa.create_engine(f"sqlite:///{orders}", poolclass=sa.NullPool))
    url, group = _URLS[name](), secrets.token_hex(4)
    topic = f"orders-{group}"  # without the events and queues of earlier runs
    broker(name).create_topic(topic)
    for service in ("warehouse", "fulfilment"):
        broker(name).create_group(f"{service}-{group}")
    environment = os.environ | {
        "SHOP_DATABASE_URL": f"sqlite+aiosqlite:///{orders}",
        "SHOP_BROKER_URL": url,
        "SHOP_TOPIC": topic,
        "SHOP_CONSUMER_GROUP": f"warehouse-{group}",
        "SHIPPING_DATABASE_URL": f"sqlite:///{shipping}",
        "SHIPPING_BROKER_URL": url,
        "SHIPPING_TOPIC": topic,
        "SHIPPING_CONSUMER_GROUP": f"fulfilment-{group}",
        "ROCKETMQ_CLIENT_LOG_DIR": str(tmp_path),
    }
    if (library := servers.rocketmq_library()) is not None:
        environment["PRAGMATIC_DDD_ROCKETMQ_LIBRARY"] = str(library)

    def delivered() -> set[str]:
        return (
            values(orders, "SELECT order_id FROM order_list WHERE status = 'paid'")
            & values(orders, "SELECT order_id FROM warehouse_packing_list")
            & values(shipping, "SELECT id FROM shipment")
        )

    python = broker(name).python
    commands = {
        "warehouse": consumer_arguments("order_service", name),
        "shipping": consumer_arguments("shipping_service", name),
        "writer": ["-m", "tests.examples.order_writer"],
    }
    with ExitStack() as stack:
        processes = [
            stack.enter_context(running([python, *command], environment, tmp_path / f"{log}.log"))
            for log, command in commands.items()
        ]
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not delivered() and all(process.poll() is None for process in processes):
            assert time.monotonic() < deadline, f"see the logs in {tmp_path}"
            time.sleep(0.05)

    assert delivered()
    assert values(shipping, "SELECT labels FROM shipment") == {1}
    assert values(orders, "SELECT status FROM outbox_message") == {"SENT"}


def consumer_arguments(service: str, broker_name: str) -> list[str]:
    """Return the interpreter's arguments for running the subscribers of an example."""
    module = f"examples.{service}.composition_root"
    if broker_name == "rocketmq_grpc":  # .venv-grpc lacks the cli extra
        return ["-c", f"from {module} import create_app; create_app().run(roles='consume')"]
    return ["-m", "pragmatic_ddd_cli", "run", "--app", f"{module}:create_app", "--roles", "consume"]


@contextmanager
def running(
    command: list[str | Path], environment: dict[str, str], log: Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command, and check that it exits cleanly on SIGTERM."""
    with log.open("wb") as output:
        process = subprocess.Popen(command, env=environment, stdout=output, stderr=output)
    try:
        yield process
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(timeout=60)
    assert process.returncode == 0, log.read_text()


def values(database: Path, statement: str) -> set[Any]:
    """Return the values of the query's column, or none if the table does not exist yet."""
    if not database.exists():
        return set()
    with closing(sqlite3.connect(database)) as connection:
        try:
            return {value for (value,) in connection.execute(statement)}
        except sqlite3.OperationalError:
            return set()
