"""The engines in the guide to managed databases, against simulations of their failures."""

import socket
import time
import types

import pytest
import sqlalchemy as sa

from examples.shop import Base, Order, pay_order, place_order
from tests.support import servers
from tests.support.databases import own_database
from tests.support.tcp_gate import TcpGate


@pytest.fixture
def admin(tmp_path):
    with own_database("mariadb", tmp_path) as url:
        yield sa.create_engine(url, poolclass=sa.NullPool)


@pytest.fixture
def password_file(admin, tmp_path, monkeypatch):
    file = tmp_path / "password"
    file.write_text(f"{admin.url.password}\n")
    monkeypatch.setenv("DATABASE_PASSWORD_FILE", str(file))
    return file


@pytest.fixture
def gate(admin):
    with TcpGate((admin.url.host, admin.url.port)) as gate:
        yield gate


@pytest.fixture
def app(import_guide, admin, gate, password_file, monkeypatch):
    url = sa.URL.create(
        admin.url.drivername,
        username=admin.url.username,
        host="127.0.0.1",
        port=gate.port,
        database=admin.url.database,
    )
    monkeypatch.setenv("DATABASE_URL", str(url))
    shop = import_guide("managed", "Create the engine")
    Base.metadata.create_all(admin)
    yield shop.app
    shop.engine.dispose()


def status_of(app, order_id):
    with app.session() as session:
        return session.get(Order, order_id).status


@pytest.mark.service("mariadb")
def test_every_connection_gets_the_current_password(app, admin, password_file):
    password_file.write_text("outdated\n")
    with pytest.raises(sa.exc.OperationalError, match="Access denied"):
        status_of(app, "order-1")

    password_file.write_text(f"{admin.url.password}\n")

    with app:
        app.execute(place_order, "order-1", "teapot")
        app.execute(pay_order, "order-1")
        assert app.wait_until_idle()
        assert status_of(app, "order-1") == "paid"


@pytest.mark.service("mariadb")
def test_a_connection_that_was_dropped_as_idle_is_not_used(app, gate, monkeypatch):
    app.execute(place_order, "order-1", "teapot")
    gate.drop_open_connections()
    four_minutes_later = types.SimpleNamespace(time=lambda: time.time() + 240)
    monkeypatch.setattr("sqlalchemy.pool.base.time", four_minutes_later)

    assert status_of(app, "order-1") == "unpaid"
    assert gate.dropped > 0


@pytest.mark.service("postgresql")
def test_the_creator_connects(import_guide, monkeypatch):
    url = sa.make_url(servers.postgresql_url()).set(drivername="postgresql")
    monkeypatch.setenv("DATABASE_DSN", url.render_as_string(hide_password=False))
    engine = import_guide("managed", "Connect through a cloud connector").engine

    with engine.connect() as connection:
        assert connection.scalar(sa.select(1)) == 1
    engine.dispose()


@pytest.mark.slow
def test_the_creator_gives_up_on_a_silent_server(import_guide, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as silent_server:
        port = silent_server.getsockname()[1]
        monkeypatch.setenv("DATABASE_DSN", f"postgresql://shop@127.0.0.1:{port}/shop")
        engine = import_guide("managed", "Connect through a cloud connector").engine

        with pytest.raises(sa.exc.OperationalError, match="timeout"):
            engine.connect()
