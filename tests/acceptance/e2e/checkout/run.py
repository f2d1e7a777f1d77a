"""Runs each service under uvicorn with its own PostgreSQL database, and plays the customers."""

import asyncio
import collections
import contextlib
import os
import random
import secrets
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path

import attrs
import httpx
import sqlalchemy as sa

from pragmatic_ddd.domain import uuid7_text
from tests.acceptance.e2e.checkout.audit import EXERCISED, TIMEOUT, VIOLATIONS, Plan, audit
from tests.support.brokers.catalogue import broker
from tests.support.databases import own_database
from tests.support.script import ROOT
from tests.support.waiting import wait_for

ORDERS = 1_000

_APP = "examples.checkout.composition_root:create_app"
_BUILD = ROOT / "build" / "e2e"
_CUSTOMERS = 30
_DEADLINE_SECONDS = 180
_ITEM = {"sku": "cup", "quantity": 1, "unit_price": "1.00", "currency": "EUR"}
_SETTINGS = {
    "SHOP_PAYMENT_TIMEOUT": f"{TIMEOUT.seconds}s",
    # Short leases, so that a killed process's events are taken over sooner.
    "OUTBOX_LEASE": "15s",
    "OUTBOX_GRACE": "15s",
    "DURABLE_LEASE": "5s",
}


@attrs.frozen(kw_only=True)
class Installation:
    """Where the services run.

    Attributes:
        python: The interpreter.
        root: The working directory, which contains ``examples/checkout``.
        driver: The async PostgreSQL driver.
        environment: The variables that the services inherit.
    """

    python: Path
    root: Path
    driver: str
    environment: Mapping[str, str]


_DEVELOPMENT = Installation(
    python=Path(sys.executable), root=ROOT, driver="asyncpg", environment=os.environ
)


class Service:
    """Two processes in one consumer group. One serves the requests and is killed; one survives."""

    def __init__(
        self, name: str, database_url: str, topic: str, folder: Path, installation: Installation
    ) -> None:
        self._installation = installation
        with socket.create_server(("127.0.0.1", 0)) as unused:
            self.port = unused.getsockname()[1]
        self.engine = sa.create_engine(database_url, poolclass=sa.NullPool)
        self.log, self.kills = folder / f"{name}.log", 0
        async_url = self.engine.url.set(drivername=f"postgresql+{installation.driver}")
        self._environment = {
            **installation.environment,
            **_SETTINGS,
            "SHOP_SERVICE": name,
            "SHOP_DATABASE_URL": async_url.render_as_string(hide_password=False),
            "SHOP_BROKER_URL": broker("rocketmq").url,
            "SHOP_TOPIC": topic,
            "ROCKETMQ_CLIENT_LOG_DIR": str(folder),
        }
        if self._run("alembic", "-c", "examples/checkout/alembic.ini", "upgrade", "head").wait():
            raise RuntimeError(f"the migration failed: see {self.log}")
        if self._run("pragmatic_ddd_cli", "topics", "create", "--app", _APP).wait():
            raise RuntimeError(f"topics create failed: see {self.log}")
        self._survivor = self._serve(port=0)
        self.start()

    def start(self) -> None:
        self._process = self._serve(self.port)

    def is_listening(self) -> bool:
        """Return whether the service has started, because uvicorn opens its port only then."""
        with socket.socket() as client:
            return client.connect_ex(("127.0.0.1", self.port)) == 0

    def close(self) -> None:
        status = self._survivor.poll()
        self._survivor.kill()
        self._survivor.wait()
        self.kill()
        if status is not None:
            raise RuntimeError(f"the surviving process exited with {status}: see {self.log}")

    def kill(self) -> None:
        if self._process.poll() is not None:
            raise RuntimeError(f"a service exited with {self._process.returncode}: see {self.log}")
        self._process.kill()
        self._process.wait()
        self.kills += 1

    async def crash(self) -> None:
        await asyncio.sleep(random.uniform(0, 2))
        self.kill()
        self.start()

    async def post(self, http: httpx.AsyncClient, path: str, **body: object) -> httpx.Response:
        """Repeat a request until it has taken effect, as a payment provider does."""
        deadline = time.monotonic() + _DEADLINE_SECONDS
        while time.monotonic() < deadline and self._process.poll() is None:
            with contextlib.suppress(httpx.TransportError):
                response = await http.post(f"http://127.0.0.1:{self.port}{path}", json=body)
                if response.is_success or "shop.order.already-" in response.text:
                    return response
                if response.status_code != httpx.codes.CONFLICT:
                    response.raise_for_status()
            await asyncio.sleep(1)
        raise TimeoutError(f"POST {path} did not succeed: see {self.log}")

    def _serve(self, port: int) -> subprocess.Popen[bytes]:
        options = "--factory", f"--port={port}", "--no-access-log"
        return self._run("uvicorn", *options, "examples.checkout.api:create_api")

    def _run(self, *arguments: str) -> subprocess.Popen[bytes]:
        with self.log.open("ab") as log:
            command = [str(self._installation.python), "-m", *arguments]
            return subprocess.Popen(
                command, cwd=self._installation.root, env=self._environment, stdout=log, stderr=log
            )


def run_checkout(
    orders: int = ORDERS, kill_rounds: int = 2, installation: Installation = _DEVELOPMENT
) -> dict[str, int]:
    """Run the scenario. The services' logs are kept in ``build/e2e``."""
    _BUILD.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="checkout-", dir=_BUILD))
    topic = f"e2e-checkout-{secrets.token_hex(6)}"
    services: dict[str, Service] = {}
    with contextlib.ExitStack() as stack:
        for name in ("shipping", "payments", "orders"):
            url = stack.enter_context(own_database("postgresql", folder))
            services[name] = Service(name, url, topic, folder, installation)
            stack.callback(services[name].close)
        for name, service in services.items():  # a first start needs an empty topic
            wait_for(service.is_listening, _DEADLINE_SECONDS, f"the start of {name}")
        plans = asyncio.run(_shop(services, orders, kill_rounds))
        engines = {name: service.engine for name, service in services.items()}
        deadline, last = time.monotonic() + _DEADLINE_SECONDS, None
        while time.monotonic() < deadline:  # after that, the figures say what is missing
            figures = audit(engines, plans)
            if figures == last and not any(figures[name] for name in VIOLATIONS):
                break
            last = figures
            time.sleep(3)
        return figures | {"kills": sum(service.kills for service in services.values())}


def broken_rules(figures: dict[str, int], orders: int = ORDERS) -> list[str]:
    """Return what a run violated or failed to exercise."""
    expected = dict.fromkeys(VIOLATIONS, 0) | {"orders": orders}
    broken = [
        f"{name} is {figures[name]}, not {value}"
        for name, value in expected.items()
        if figures[name] != value
    ]
    if (late := figures["prompt_but_timed_out"]) > orders // 5:  # half of the prompt payments
        broken.append(f"{late} prompt payments timed out, which the kills do not explain")
    return broken + [f"{name} is 0" for name in (*EXERCISED, "kills") if not figures[name]]


async def _shop(services: Mapping[str, Service], orders: int, kill_rounds: int) -> dict[str, Plan]:
    plans: dict[str, Plan] = {}
    is_requested: dict[str, asyncio.Event] = collections.defaultdict(asyncio.Event)
    numbers = iter(range(orders))
    # Kills come in rounds, because the broker keeps a killed consumer's queues locked for a minute.
    kill_at = {
        int(orders * (kill_round + random.uniform(0.3, 0.8)) / kill_rounds)
        for kill_round in range(kill_rounds)
    }

    async def customer() -> None:
        for number in numbers:
            if number in kill_at:
                await asyncio.gather(*map(Service.crash, services.values()))
            (pays,) = random.choices(["promptly", "racing", "never"], [4, 5, 1])
            plan = Plan(pays, is_deliverable=random.random() < 0.8)
            order = await _submit(http, services["orders"], plan)
            plans[order] = plan
            async with asyncio.timeout(_DEADLINE_SECONDS):
                await is_requested[order].wait()  # its timer has just started
            if pays == "racing":
                await asyncio.sleep(TIMEOUT.seconds + random.uniform(-2, 0.5))
            if pays != "never":
                await services["payments"].post(http, f"/payments/{order}")

    async def watch_payments() -> None:
        with services["payments"].engine.connect() as connection:
            while len(plans) < orders or not all(
                requested.is_set() for requested in is_requested.values()
            ):
                for order in connection.scalars(sa.text("SELECT id FROM shop_payment")):
                    is_requested[order].set()
                connection.rollback()
                await asyncio.sleep(0.25)

    async with httpx.AsyncClient(timeout=60, trust_env=False) as http, asyncio.TaskGroup() as group:
        group.create_task(watch_payments())
        for _ in range(_CUSTOMERS):
            group.create_task(customer())
    return plans


async def _submit(http: httpx.AsyncClient, orders: Service, plan: Plan) -> str:
    order = uuid7_text()
    await orders.post(http, "/orders", id=order, customer_id="c", items=[_ITEM])
    address = "1 Main Street" if plan.is_deliverable else "PO Box 1"
    await orders.post(http, f"/orders/{order}/checkout", address=address)
    return order
