"""The checkout's three services as separate processes, on every broker and without one."""

import os
import secrets
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from examples.checkout.composition_root import create_app
from examples.checkout.database import metadata
from examples.checkout.settings import Settings
from tests.support import script, servers
from tests.support.brokers.catalogue import broker
from tests.support.databases import start_in_wal_mode
from tests.support.waiting import eventually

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
_SERVICES = ("payments", "shipping", "orders")  # in the order of their starts
_WITH_POSITIONS = ("kafka", "redis", "rocketmq")
_URLS: dict[str, Callable[[], str]] = {
    "rocketmq": lambda: f"rocketmq://{servers.rocketmq_name_server()}",
    "rocketmq_grpc": lambda: f"rocketmq+grpc://{servers.rocketmq_grpc_endpoint()}",
    "kafka": lambda: f"kafka://{servers.kafka_bootstrap()}",
    "rabbitmq": servers.rabbitmq_url,
    "redis": servers.redis_url,
}


@pytest.mark.parametrize("name", [*EVERY_BROKER, pytest.param(None, marks=pytest.mark.slow)])
def test_paid_orders_are_shipped(name: str | None, tmp_path: Path) -> None:
    """Write orders until one has passed every service: a new queue may miss the first events."""
    topic = f"shop-{secrets.token_hex(4)}"  # without the events and queues of earlier runs
    shared = os.environ | {"SHOP_TOPIC": topic, "ROCKETMQ_CLIENT_LOG_DIR": str(tmp_path)}
    if (library := servers.rocketmq_library()) is not None:
        shared["PRAGMATIC_DDD_ROCKETMQ_LIBRARY"] = str(library)
    if name:
        shared["SHOP_BROKER_URL"] = _URLS[name]()
        broker(name).create_topic(topic)
        for service in _SERVICES:
            broker(name).create_group(f"{topic}-{service}")
    create_app(Settings())  # adds the library's tables to the metadata
    files = {service: tmp_path / f"{service if name else 'shop'}.db" for service in _SERVICES}

    def shipped() -> set[str]:
        return values(files["orders"], "SELECT order_id FROM order_list WHERE status = 'shipped'")

    def others_have_started() -> bool:
        query = "SELECT topic FROM durable_position"
        return all(values(files[service], query) for service in ("payments", "shipping"))

    with ExitStack() as stack:
        processes = []
        for service, file in files.items():
            engine = sa.create_engine(f"sqlite:///{file}", poolclass=sa.NullPool)
            start_in_wal_mode(engine)  # so that the polling below does not block the services
            metadata.create_all(engine)
            url = f"sqlite+aiosqlite:///{file}?timeout=30"  # for locks on a loaded machine
            own = {"SHOP_SERVICE": service, "SHOP_DATABASE_URL": url}
            if service == "orders" and name in _WITH_POSITIONS:  # their starts need an empty topic
                eventually(others_have_started, seconds=TIMEOUT_SECONDS)
            process = running(command_for(service, name), shared | own, tmp_path / f"{service}.log")
            processes.append(stack.enter_context(process))
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not shipped() and all(process.poll() is None for process in processes):
            assert time.monotonic() < deadline, f"see the logs in {tmp_path}"
            time.sleep(0.05)

    assert shipped()
    assert shipped() <= values(files["payments"], "SELECT id FROM shop_payment")
    assert shipped() <= values(files["shipping"], "SELECT id FROM shop_shipment")


def command_for(service: str, broker_name: str | None) -> list[str | Path]:
    python = broker(broker_name).python if broker_name else sys.executable
    module = "examples.checkout.composition_root"
    if service != "shipping":
        return [python, "-m", "tests.examples.customer"]
    if broker_name == "rocketmq_grpc":  # .venv-grpc lacks the cli extra
        return script.command_for(
            "tests.examples.programs.services_over_brokers:serve", python=python
        )
    return [python, "-m", "pragmatic_ddd_cli", "run", "--app", f"{module}:create_app"]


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
