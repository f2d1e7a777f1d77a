"""Tests that run in a copy of the FastAPI project, with the additions from its guide."""

import inspect
import json
from typing import Annotated

import pytest
import sqlalchemy as sa
from fastapi import Depends
from fastapi.testclient import TestClient
from shop.api import api
from shop.commands import pay_order
from shop.composition_root import app, metadata
from shop.domain import Order, OrderPaid
from sqlalchemy import orm

LINE = {"product": "teapot", "price": {"amount": "12.50", "currency": "EUR"}}


@pytest.fixture
def order(client):
    return client.post("/orders", json={"lines": [LINE]}).json()


def test_an_outdated_edit_is_rejected(client, order):
    address = f"/orders/{order['id']}"
    seen = {"If-Match": f'"{order["version"]}"'}

    edits = [client.post(f"{address}/lines", json=LINE, headers=seen) for _ in range(2)]

    assert [edit.status_code for edit in edits] == [204, 412]
    assert edits[0].headers["ETag"] == f'"{client.get(address).json()["version"]}"'


def test_a_checkout_waits_for_the_warehouse(client, order):
    assert client.post(f"/orders/{order['id']}/checkout").status_code == 204
    assert client.get(f"/orders/{order['id']}").json()["status"] == "packed"


def _stored_headers():
    outbox = metadata.tables["outbox_message"]
    with app.session() as session:
        rows = session.scalars(sa.select(outbox.c.headers).order_by(outbox.c.id))
        return [json.loads(row or "{}") for row in rows]


def test_the_events_of_a_request_share_a_correlation_id(client, order):
    client.post(f"/orders/{order['id']}/payment")

    event, job = _stored_headers()
    assert event["correlation-id"] == job["correlation-id"]


def test_a_command_outside_a_request_has_no_correlation_id(order):
    app.execute(pay_order, order["id"])

    assert ["correlation-id" in headers for headers in _stored_headers()] == [False, False]


def test_an_event_with_the_id_of_a_child_is_a_500(order, monkeypatch):
    def pay(self):
        self.collect_event(OrderPaid(aggregate_id=str(self.lines[0].id), total=self.total))

    monkeypatch.setattr(Order, "pay", pay)
    client = TestClient(api, raise_server_exceptions=False)

    assert client.post(f"/orders/{order['id']}/payment").status_code == 500


def test_a_dependency_with_function_scope_reports_a_failed_commit(client):
    if "scope" not in inspect.signature(Depends).parameters:
        pytest.skip("needs FastAPI 0.121")

    def get_session():
        with app.session() as session, session.begin():
            yield session

    @api.post("/empty-order")
    def post_empty_order(session: Annotated[orm.Session, Depends(get_session, scope="function")]):
        session.add(Order.create())

    assert "needs a line" in client.post("/empty-order").json()["detail"]
