"""Runs the scenario on a new PostgreSQL database and a new topic."""

import asyncio
import contextlib
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import sqlalchemy as sa

from examples.checkout.settings import Settings
from tests.acceptance.e2e.web.audit import VIOLATIONS, audit
from tests.acceptance.e2e.web.clients import Clients
from tests.acceptance.e2e.web.server import AUDITOR_SCHEMA, STORED, create_auditor, journal
from tests.support.brokers.catalogue import broker
from tests.support.databases import own_database
from tests.support.script import ROOT

REQUESTS = 2_000

_BUILD = ROOT / "build" / "e2e"
_WORKERS = 2
_DEADLINE_SECONDS = 120
_QUIET_SECONDS = 3
_SETTINGS = {
    # Short timeouts, so that the killed worker's events and partitions are taken over sooner.
    "OUTBOX_LEASE": "15s",
    "OUTBOX_GRACE": "15s",
    "DURABLE_LEASE": "5s",
    "KAFKA_SESSION_TIMEOUT": "10s",
    "REDIS_PARTITIONS": "8",
}
# The kill alone causes few duplicates, and sometimes none.
_RESEND = sa.text(
    "UPDATE outbox_message SET status = 'PENDING', claim_token = NULL, sent_at = NULL, "
    "due_at = now() WHERE status = 'SENT' AND mod(id, 20) = 0"
)


def run_web(over: str) -> dict[str, int]:
    """Run the scenario over ``kafka`` or ``redis``. The server's log is kept in ``build/e2e``."""
    _BUILD.mkdir(parents=True, exist_ok=True)
    log = Path(tempfile.mkdtemp(prefix=f"web-{over}-", dir=_BUILD)) / "uvicorn.log"
    topic = f"e2e-web-{secrets.token_hex(6)}"
    broker(over).create_topic(topic)
    with own_database("postgresql", log.parent) as url:
        async_url = sa.make_url(url).set(drivername="postgresql+asyncpg")
        environment = {
            **os.environ,
            **_SETTINGS,
            "SHOP_DATABASE_URL": async_url.render_as_string(hide_password=False),
            "SHOP_BROKER_URL": broker(over).url,
            "SHOP_TOPIC": topic,
            "SHOP_SERVICE": "orders",
        }
        migrate = ["-m", "alembic", "-c", "examples/checkout/alembic.ini", "upgrade", "head"]
        subprocess.run([sys.executable, *migrate], cwd=ROOT, env=environment, check=True)
        engine = sa.create_engine(url, poolclass=sa.NullPool, isolation_level="AUTOCOMMIT")
        _create_auditor_tables(engine, environment)
        with engine.connect() as connection, _uvicorn(environment, log) as (server, address):
            clients = Clients(REQUESTS, halfway=lambda: _kill_a_worker(server, connection))
            asyncio.run(clients.run(address))
            _wait_for_subscribers(connection, clients)
            duplicates = _duplicates(log)
            resent = connection.execute(_RESEND).rowcount
            _wait(lambda: _duplicates(log) >= duplicates + resent)
            _wait_for_subscribers(connection, clients)
            figures = audit(connection, clients.statuses)
    printed = log.read_text()
    return figures | {
        "resent": resent,
        "duplicates_dropped": _duplicates(log),
        "workers_restarted": printed.count("Started server process") - _WORKERS,
    }


def broken_rules(figures: dict[str, int]) -> list[str]:
    """Return what a run violated or failed to exercise."""
    expected = dict.fromkeys(VIOLATIONS, 0) | {"requests": REQUESTS, "workers_restarted": 1}
    broken = [
        f"{name} is {figures[name]}, not {value}"
        for name, value in expected.items()
        if figures[name] != value
    ]
    if not 0 < figures["cancelled_but_committed"] < figures["cancelled"]:
        broken.append("requests must be cancelled both before and after their commit")
    if figures["duplicates_dropped"] < figures["resent"]:
        broken.append("the delivery store must drop every resent event")
    if figures["accepted"] < REQUESTS // 2:
        broken.append(f"accepted is {figures['accepted']}, below {REQUESTS // 2}")
    return broken


def _create_auditor_tables(engine: sa.Engine, environment: dict[str, str]) -> None:
    settings = Settings(
        database_url=environment["SHOP_DATABASE_URL"],
        broker_url=environment["SHOP_BROKER_URL"],
        topic=environment["SHOP_TOPIC"],
    )
    with engine.connect() as connection:
        connection.execute(sa.schema.CreateSchema(AUDITOR_SCHEMA))
        create_auditor(settings).store.table.metadata.create_all(connection)
        journal.create(connection)


@contextlib.contextmanager
def _uvicorn(
    environment: dict[str, str], log: Path
) -> Iterator[tuple[subprocess.Popen[bytes], str]]:
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [
        *(sys.executable, "-m", "uvicorn", "--factory", f"{__package__}.server:create_server"),
        *(f"--port={port}", f"--workers={_WORKERS}", "--no-access-log"),
        "--timeout-worker-healthcheck=60",  # or uvicorn kills workers on a busy machine
    ]
    with log.open("wb") as output:
        server = subprocess.Popen(
            command, cwd=ROOT, env=environment, stdout=output, stderr=output, process_group=0
        )

    def has_started() -> bool:
        return log.read_text().count("Application startup complete") >= _WORKERS

    try:
        _wait(lambda: has_started() or server.poll() is not None)
        if not has_started():
            raise RuntimeError(f"uvicorn did not start: see {log}")
        yield server, f"http://127.0.0.1:{port}"
    finally:
        server.terminate()
        try:
            server.wait(timeout=60)
        except subprocess.TimeoutExpired:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
            raise
    if server.returncode:
        raise RuntimeError(f"uvicorn exited with status {server.returncode}: see {log}")


def _kill_a_worker(server: subprocess.Popen[bytes], connection: sa.Connection) -> None:
    """Kill the worker that applied the latest event, which is both serving and consuming."""
    latest = sa.select(journal.c.process_id).order_by(journal.c.id.desc()).limit(1)
    worker = connection.scalar(latest)
    if worker is None or os.getpgid(worker) != server.pid:
        raise RuntimeError("no running worker has applied an event after half of the requests")
    os.kill(worker, signal.SIGKILL)


def _wait_for_subscribers(connection: sa.Connection, clients: Clients) -> None:
    """Wait until every event is applied and the figures have stopped changing."""
    last, changed_at = {}, time.monotonic()

    def is_quiet() -> bool:
        nonlocal last, changed_at
        if (figures := audit(connection, clients.statuses)) != last:
            last, changed_at = figures, time.monotonic()
        is_behind = any(last[name] for name in ("unsent", "not_applied", "wrong_order_list_rows"))
        is_behind |= bool(connection.scalar(sa.text("SELECT count(*) FROM durable_queue")))
        return not is_behind and time.monotonic() - changed_at > _QUIET_SECONDS

    _wait(is_quiet)  # after a timeout, the figures say what is missing


def _duplicates(log: Path) -> int:
    ids = re.findall(rf"{STORED} (\S+)", log.read_text())
    return len(ids) - len(set(ids))


def _wait(condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while not condition() and time.monotonic() < deadline:
        time.sleep(1)
