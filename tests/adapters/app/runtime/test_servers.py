"""``Application`` under real forking servers: gunicorn --preload and Celery's prefork pool."""

import contextlib
import os
import re
import secrets
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa

from tests.support import servers
from tests.support.databases import own_database
from tests.support.script import child_environment, needs_fork

pytestmark = needs_fork

_SERVICE = "tests.adapters.app.runtime.forking_service"
_DEADLINE_SECONDS = 60
_ORDERS = [f"order-{number}" for number in range(12)]
_INSTALMENTS = 3
_SLOW = pytest.mark.slow
_SERVERS = [_SLOW, pytest.mark.service("postgresql", "redis")]


@attrs.frozen
class Server:
    process: subprocess.Popen[bytes]
    folder: Path
    database_url: str

    def lines(self, file: str) -> list[str]:
        path = self.folder / file
        return path.read_text().splitlines() if path.exists() else []

    def wait_for(self, file: str, count: int) -> None:
        end = time.monotonic() + _DEADLINE_SECONDS
        while len(set(self.lines(file))) < count:
            assert self.process.poll() is None, self.log
            assert time.monotonic() < end, f"{file}: {self.lines(file)}\n{self.log}"
            time.sleep(0.02)

    @property
    def log(self) -> str:
        return "\n".join(self.lines("log"))

    def check_delivery(self) -> None:
        """Check that both workers committed, and that each event arrived once and in order."""
        self.wait_for("committed", len(_ORDERS))
        self.wait_for("delivered", len(_ORDERS) * _INSTALMENTS)
        assert {line.split()[1] for line in self.lines("committed")} == set(self.lines("ready"))
        by_order = sorted(self.lines("delivered"), key=lambda line: line.split()[0])
        assert by_order == [
            f"{order} {n}" for order in sorted(_ORDERS) for n in range(_INSTALMENTS)
        ]

    def stop_during_delivery(self) -> None:
        self.wait_for("in-flight", 1)
        self.stop()
        assert "last 0" in self.lines("delivered")

    def stop(self, *, expected_warning: str | None = None) -> None:
        """Check that SIGTERM ends every process, without errors or unsent events."""
        self.process.terminate()
        assert self.process.wait(_DEADLINE_SECONDS) == 0, self.log
        for worker in self.lines("ready"):
            with pytest.raises(ProcessLookupError):
                os.kill(int(worker), 0)
        problems = [
            line for line in self.lines("log") if re.search("WARNING|ERROR|Traceback", line)
        ]
        if expected_warning is not None:
            assert sum(expected_warning in problem for problem in problems) == 2  # once per worker
            problems = [problem for problem in problems if expected_warning not in problem]
        assert problems == [], self.log
        engine = sa.create_engine(self.database_url, poolclass=sa.NullPool)
        with engine.connect() as connection:
            assert set(connection.scalars(sa.text("SELECT status FROM outbox_message"))) == {"SENT"}


@pytest.fixture
def variables(request, tmp_path):
    """The service's environment: SQLite without a broker, or PostgreSQL with Redis."""
    name = f"forking-{secrets.token_hex(6)}"  # of the topic, the group and Celery's keys
    broker = {} if request.param == "sqlite" else {"BROKER": servers.redis_url()}
    with own_database(request.param, tmp_path) as url:
        yield {"DATABASE_URL": url, "NAME": name, **broker}
    if any("redis" in mark.args for mark in request.node.iter_markers("service")):
        import redis

        with redis.Redis.from_url(servers.redis_url()) as client:
            for key in client.scan_iter(f"*{name}*"):
                client.delete(key)


@contextlib.contextmanager
def _running(command, folder, variables, **options):
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            [sys.executable, "-m", *command],
            cwd=folder,
            env=child_environment(**variables),
            stdout=log,
            stderr=log,
            start_new_session=True,
            **options,
        )
    try:
        server = Server(process, folder, variables["DATABASE_URL"])
        server.wait_for("ready", 2)
        yield server
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.parametrize(
    ("variables", "starts"),
    [
        ("sqlite", "before,after"),
        pytest.param("sqlite", "before", marks=_SLOW),
        pytest.param("sqlite", "after", marks=_SLOW),
        pytest.param("postgresql", "before,after", marks=_SERVERS),
        pytest.param("postgresql", "before", marks=_SERVERS),
        pytest.param("postgresql", "after", marks=_SERVERS),
    ],
    indirect=["variables"],
)
@pytest.mark.extended
def test_preloaded_gunicorn_workers_deliver_every_event_and_stop(variables, starts, tmp_path):
    pytest.importorskip("gunicorn")
    pytest.importorskip("celery")  # the service imports it
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = ["gunicorn", "--preload", "--workers=2", f"--bind=fd://{listener.fileno()}"]
        command += [f"--config=python:{_SERVICE}", f"{_SERVICE}:wsgi"]
        variables |= {"STARTS": starts, "HOME": str(tmp_path), "XDG_RUNTIME_DIR": str(tmp_path)}

        def pay(order_id, instalments=_INSTALMENTS):
            client = HTTPConnection(*listener.getsockname(), timeout=_DEADLINE_SECONDS)
            with contextlib.closing(client):
                client.request("POST", f"/{order_id}/{instalments}")
                return client.getresponse().status

        with _running(command, tmp_path, variables, pass_fds=[listener.fileno()]) as server:
            with ThreadPoolExecutor(4) as clients:
                assert set(clients.map(pay, _ORDERS)) == {204}, server.log
            server.check_delivery()

            if starts == "before":  # the master's relay delivered them
                server.stop(expected_warning="the application is not running in this process")
            else:
                assert pay("last", 1) == 204
                server.stop_during_delivery()


@pytest.mark.service("redis")
@pytest.mark.parametrize(
    "variables", ["sqlite", pytest.param("postgresql", marks=_SERVERS)], indirect=True
)
def test_celery_prefork_workers_deliver_every_event_and_stop(variables, tmp_path):
    celery = pytest.importorskip("celery")
    command = ["celery", f"--app={_SERVICE}:celery", "worker", "--pool=prefork", "--concurrency=2"]
    command += ["--without-mingle", "--without-gossip", "--without-heartbeat"]
    variables |= {"STARTS": "celery", "TASK_BROKER": servers.redis_url(), "C_FORCE_ROOT": "1"}

    with (
        celery.Celery(broker=servers.redis_url(), set_as_current=False) as client,
        _running(command, tmp_path, variables) as server,
        client.connection_for_write(
            transport_options={"global_keyprefix": variables["NAME"]}
        ) as connection,
    ):
        for order_id in _ORDERS:
            client.send_task("pay", args=[order_id, _INSTALMENTS], connection=connection)
        server.check_delivery()
        server.wait_for("receipts", len(_ORDERS))  # tasks that the subscriber enqueued

        client.send_task("pay", args=["last", 1], connection=connection)
        server.stop_during_delivery()
