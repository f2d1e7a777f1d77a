"""The checkout example: its own tests, and the assembled service on every database."""

import os
import subprocess
import sys
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from examples.checkout.api import create_api
from examples.checkout.composition_root import create_app
from examples.checkout.database import metadata
from examples.checkout.orders.domain import Order
from examples.checkout.orders.infrastructure.order_repository import SqlAlchemyOrderRepository
from examples.checkout.orders.infrastructure.tables import shop_checkout
from examples.checkout.settings import Settings
from tests.support.databases import EVERY_DATABASE, own_database

with warnings.catch_warnings(action="ignore"):  # newer versions of Starlette prefer httpx2
    from fastapi.testclient import TestClient

pytest.register_assert_rewrite("examples.checkout.tests")

# Importing the example's fixtures and tests runs them here.
from examples.checkout.tests.conftest import app, client, migrations, outbox  # noqa: E402, F401
from examples.checkout.tests.customer import pay, place, submit  # noqa: E402
from examples.checkout.tests.test_api import *  # noqa: E402, F403
from examples.checkout.tests.test_api import error_types  # noqa: E402
from examples.checkout.tests.test_checkout import *  # noqa: E402, F403
from examples.checkout.tests.test_contracts import *  # noqa: E402, F403
from examples.checkout.tests.test_migrations import *  # noqa: E402, F403
from examples.checkout.tests.test_saga import *  # noqa: E402, F403

outbox_message = metadata.tables["outbox_message"]

_DRIVERS = {
    "sqlite": "sqlite+aiosqlite",
    "postgresql": "postgresql+asyncpg",
    "mariadb": "mysql+asyncmy",
}


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Run these tests on every database. The others use SQLite, to save time."""
    if metafunc.function.__name__ in (
        "test_migrations_match_the_tables_and_can_be_rolled_back",
        "test_closing_an_account_cancels_open_orders",
        "test_subscribers_run_in_the_api_process_without_a_broker",
    ):
        metafunc.parametrize("database_url", EVERY_DATABASE, indirect=True)


@pytest.fixture
def database_url(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[str]:
    name = getattr(request, "param", "sqlite")
    with own_database(name, tmp_path) as url:
        async_url = sa.make_url(url).set(drivername=_DRIVERS[name])
        yield async_url.render_as_string(hide_password=False)


def test_subscribers_run_in_the_api_process_without_a_broker(app) -> None:  # noqa: F811
    with TestClient(create_api(app)) as http:
        order = submit(http, place(http))
        assert app.wait_until_idle()
        pay(http, order)
        assert app.wait_until_idle()

        assert http.get("/customers/ann/orders").json()["orders"][0]["status"] == "shipped"


# SQLite serializes writers, so this conflict cannot occur there.
@pytest.mark.parametrize("database_url", EVERY_DATABASE[1:], indirect=True)
def test_command_is_repeated_after_a_concurrent_change(app, client, monkeypatch) -> None:  # noqa: F811
    order_id = place(client)
    get = SqlAlchemyOrderRepository.get

    async def get_and_lose_the_race(self, order_id: str) -> Order:
        patch.undo()
        stale = await get(self, order_id)
        async with app.unit_of_work() as work:
            (await work.get(Order, order_id)).submit("home", Settings().payment_timeout)
            await work.commit()
        return stale

    with monkeypatch.context() as patch:
        patch.setattr(SqlAlchemyOrderRepository, "get", get_and_lose_the_race)
        response = client.post(f"/orders/{order_id}/cancellation", json={"reason": "too late"})

    assert response.status_code == 409
    assert error_types(response.json()) == ["shop.order.already-submitted"]
    assert client.get(f"/orders/{order_id}").json()["status"] == "submitted"


@pytest.mark.usefixtures("migrations")
def test_relay_process_sends_pending_events(database_url: str) -> None:
    writer = create_app(Settings(database_url=database_url, roles="write"))
    with TestClient(create_api(writer)) as http:
        order = submit(http, place(http))
    engine = sa.create_engine(database_url.replace("+aiosqlite", ""), poolclass=sa.NullPool)

    def values(column: sa.Column) -> list[str]:
        with engine.connect() as connection:
            return list(connection.scalars(sa.select(column).order_by(column.table.c.id)))

    assert values(outbox_message.c.status) == ["PENDING"] * 2

    factory = "examples.checkout.composition_root:create_app"
    done = subprocess.run(
        [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--once", "--app", factory],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert done.returncode == 0, done.stderr
    assert values(outbox_message.c.status)[:2] == ["SENT"] * 2
    assert values(shop_checkout.c.id) == [order]


def test_settings_default_to_no_broker_and_hide_the_database_url(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name in [name for name in os.environ if name.startswith("SHOP_")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("SHOP_DATABASE_URL", "sqlite+aiosqlite:///with:secret@nowhere.db")

    settings = Settings.from_environment()

    assert settings.broker_url is None
    assert "secret" not in repr(settings)
