"""A disposable database and Kafka Connect cluster, on the shared Kafka."""

import contextlib
import json
import secrets
import shutil
import urllib.error
import urllib.request
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.acceptance.cdc.shop import Shop
from tests.acceptance.cdc.topic import delete_topics
from tests.services.disposable import disposable
from tests.services.service import Service
from tests.support import servers

_SERVERS = {"postgresql": "postgresql-cdc", "mariadb": "mariadb-cdc", "mysql": "mysql"}
_TIMEOUT_SECONDS = 120


@attrs.frozen(kw_only=True)
class Cluster:
    """The running servers.

    Attributes:
        shop: The application's configuration for them, in the default mode.
        database: The database server.
        workers: The Connect workers.
    """

    shop: Shop
    database: Service
    workers: list[Service]

    def task_holder(self) -> Service | None:
        """Return the worker on which Connect reports the task as running."""
        try:
            tasks = self._request("GET", "status")["tasks"]
        except urllib.error.HTTPError:  # the status is not stored yet, or the workers rebalance
            return None
        running = {f"http://{task['worker_id']}" for task in tasks if task["state"] == "RUNNING"}
        return next((worker for worker in self.workers if worker.url in running), None)

    def stop_connector(self) -> None:
        """Ask Connect to stop the task. It keeps the offsets, and the slot retains the log."""
        self._request("PUT", "stop")

    def resume_connector(self) -> None:
        self._request("PUT", "resume")

    def move_offset(self, position: int) -> None:
        """Set the offset of a stopped connector for PostgreSQL."""
        (entry,) = self._request("GET", "offsets")["offsets"]
        entry["offset"] |= dict.fromkeys(("lsn", "lsn_proc", "lsn_commit"), position)
        self._request("PATCH", "offsets", {"offsets": [entry]})

    def _request(self, method: str, action: str, body: object = None) -> dict:
        worker = next(candidate for candidate in self.workers if candidate.process)
        url = f"{worker.url}/connectors/{self.shop.name}/{action}"
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(url, data, headers, method=method)
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(request, timeout=_TIMEOUT_SECONDS) as response:
            return json.loads(response.read() or "{}")


@contextlib.contextmanager
def cluster(kind: str, folder: Path, *, workers: int, optimize: bool = False) -> Iterator[Cluster]:
    """Start the servers concurrently in an emptied folder. Only their logs are kept on exit."""
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(parents=True)
    name = f"cdc_{secrets.token_hex(6)}"
    options = {
        "bootstrap": servers.kafka_bootstrap(),
        "cluster": f"{name}-connect",
        "databases": [kind],
        "optimize": optimize,
    }
    wanted = [disposable(_SERVERS[kind], folder / kind)]
    wanted += [disposable("connect", folder / f"connect-{n}", **options) for n in range(workers)]
    with contextlib.ExitStack() as stack:
        stack.callback(delete_topics, name)
        stack.callback(shutil.rmtree, folder / kind / "data", ignore_errors=True)
        with ThreadPoolExecutor() as pool:
            database, *started = pool.map(stack.enter_context, wanted)
        shop = Shop(
            name=name,
            database=_with_driver(database.url),
            settings={"cdc.connect-url": ",".join(worker.url for worker in started)},
        )
        yield Cluster(shop=shop, database=database, workers=started)


def _with_driver(address: str) -> str:
    url = sa.make_url(address)
    if url.get_backend_name() == "postgresql":
        url = url.set(drivername="postgresql+psycopg")
    else:
        url = url.set(drivername="mysql+pymysql", query={"charset": "utf8mb4"})
    return url.render_as_string(hide_password=False)
