"""The guide to sending webhooks, with real endpoints: one that fails does not harm the others."""

import contextlib
import json
import logging
import socket
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import examples.shop
from tests.support.waiting import eventually

_SECRET = "secret-token"
_ORDERS = ["order-1", "order-2", "order-3"]


class _Handler(BaseHTTPRequestHandler):
    server: "_Endpoint"

    def do_POST(self):
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.orders.append(body["paid"])
        self.server.keys.append(self.headers["Idempotency-Key"])
        self.server.may_respond.wait()
        with contextlib.suppress(ConnectionError):  # the client has timed out
            self.send_response(self.server.status)
            self.end_headers()

    def log_message(self, *args):
        pass


class _Endpoint(ThreadingHTTPServer):
    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.orders = []
        self.keys = []
        self.status = HTTPStatus.NO_CONTENT
        self.may_respond = threading.Event()
        self.may_respond.set()


@pytest.fixture
def shop(import_guide, monkeypatch, caplog):
    class Base(orm.DeclarativeBase):
        """Keeps the guide's tables out of the example's metadata, which other tests use."""

    monkeypatch.setattr(examples.shop, "Base", Base)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    caplog.set_level(logging.NOTSET, "httpx")  # restores the level that the guide sets
    caplog.set_level(logging.INFO)  # as `pragmatic-ddd run` does
    shop = import_guide("webhooks", "Enqueue a job for each endpoint")
    examples.shop.Order.metadata.create_all(shop.engine)
    with shop.client, shop.app:
        yield shop
    shop.engine.dispose()


@pytest.fixture
def start_endpoint(shop):
    with contextlib.ExitStack() as stack:

        def start(name):
            endpoint = stack.enter_context(_Endpoint())
            threading.Thread(target=endpoint.serve_forever, args=[0.01]).start()
            stack.callback(endpoint.shutdown)
            stack.callback(endpoint.may_respond.set)
            _register(shop, name, endpoint.server_port)
            return endpoint

        yield start


@pytest.fixture
def refusing_endpoint(shop):
    with socket.socket() as never_listens:
        never_listens.bind(("127.0.0.1", 0))
        _register(shop, "refusing", never_listens.getsockname()[1])
        yield


def _register(shop, name, port):
    with orm.Session(shop.engine) as session, session.begin():
        session.add(shop.Endpoint(id=name, url=f"http://127.0.0.1:{port}/{_SECRET}"))


def _pay(shop, *order_ids):
    for order_id in order_ids:
        shop.app.execute(examples.shop.place_order, order_id, "teapot")
        shop.app.execute(examples.shop.pay_order, order_id)


def _column(shop, table, name):
    with shop.engine.connect() as connection:
        return connection.scalars(sa.select(shop.Base.metadata.tables[table].c[name])).all()


def _errors(shop):
    return " ".join(filter(None, _column(shop, "durable_delivery", "last_error")))


@pytest.mark.usefixtures("refusing_endpoint")
def test_endpoints_that_hang_refuse_or_fail_do_not_delay_a_healthy_one(shop, start_endpoint):
    hanging, failing, healthy = map(start_endpoint, ["hanging", "failing", "healthy"])
    hanging.may_respond.clear()
    failing.status = HTTPStatus.SERVICE_UNAVAILABLE
    shop.client.timeout = None  # the test must not pass because the hung call has timed out

    _pay(shop, _ORDERS[0])
    eventually(lambda: hanging.orders and len(failing.orders) >= 2 and "Connect" in _errors(shop))
    _pay(shop, *_ORDERS[1:])
    eventually(lambda: len(healthy.orders) >= len(_ORDERS), lambda: healthy.orders)

    assert sorted(healthy.orders) == _ORDERS
    assert len(set(healthy.keys)) == len(_ORDERS)
    assert hanging.orders == [_ORDERS[0]]
    assert set(failing.orders) == {_ORDERS[0]}


def test_a_call_that_timed_out_is_repeated_with_the_same_key(shop, start_endpoint):
    slow = start_endpoint("slow")
    slow.may_respond.clear()
    shop.client.timeout = 0.2

    _pay(shop, _ORDERS[0])
    eventually(lambda: len(slow.keys) >= 2, lambda: _errors(shop))

    assert "Timeout" in _errors(shop)
    assert len(set(slow.keys)) == 1


@pytest.mark.usefixtures("refusing_endpoint")
def test_the_url_reaches_neither_the_log_nor_the_librarys_tables(shop, start_endpoint, caplog):
    start_endpoint("failing").status = HTTPStatus.SERVICE_UNAVAILABLE

    _pay(shop, _ORDERS[0])
    for read in (lambda: _errors(shop), lambda: caplog.text):
        eventually(lambda read=read: "with 503" in read() and "ConnectError" in read(), read)

    assert _SECRET not in caplog.text
    with shop.engine.connect() as connection:
        for table in shop.app.tables:
            assert _SECRET not in str(connection.execute(table.select()).all()), table


def test_the_jobs_of_a_deleted_endpoint_finish_without_a_call(shop, start_endpoint):
    gone = start_endpoint("gone")
    sender = shop.app.subscribers.named("webhooks")
    gone.status = HTTPStatus.GONE
    _pay(shop, *_ORDERS)
    eventually(lambda: gone.orders and len(sender.search().entries) == len(_ORDERS))

    with shop.engine.begin() as connection:
        connection.execute(sa.delete(shop.Endpoint))
    eventually(lambda: set(_column(shop, "durable_delivery", "status")) == {"DONE"})

    assert len(set(gone.orders)) == 1
