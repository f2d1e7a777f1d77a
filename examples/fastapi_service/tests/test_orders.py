"""Requests, and the background work that follows them."""

from datetime import timedelta
from unittest.mock import ANY, Mock

from fastapi.testclient import TestClient
from pragmatic_ddd_pytest import OutboxTester, assert_events

from shop.domain import OrderPaid
from shop.jobs import SendReceipt


def test_a_paid_order_is_packed_and_gets_a_receipt(
    client: TestClient, outbox: OutboxTester, mailer: Mock
) -> None:
    client.post("/orders", json={"id": "order-1", "product": "teapot"})
    assert client.post("/orders/order-1/payment").json()["status"] == "paid"

    outbox.deliver()

    assert client.get("/orders/order-1").json()["status"] == "packed"
    mailer.send.assert_called_once_with("receipt for order-1", idempotency_key=ANY)


def test_an_order_needs_a_product(client: TestClient) -> None:
    response = client.post("/orders", json={"id": "order-1", "product": ""})

    assert response.status_code == 422
    assert "order order-1 needs a product" in response.json()["detail"]
    assert client.get("/orders/order-1").status_code == 404


def test_an_order_is_placed_once(client: TestClient) -> None:
    order = {"id": "order-1", "product": "teapot"}

    assert client.post("/orders", json=order).status_code == 201
    assert client.post("/orders", json=order).status_code == 409


def test_an_order_is_paid_once(client: TestClient, outbox: OutboxTester) -> None:
    client.post("/orders", json={"id": "order-1", "product": "teapot"})
    client.post("/orders/order-1/payment")

    assert client.post("/orders/order-1/payment").status_code == 422
    assert_events(
        outbox.committed(),
        [OrderPaid(aggregate_id="order-1", product="teapot"), SendReceipt(order_id="order-1")],
    )


def test_an_unknown_order_cannot_be_paid(client: TestClient) -> None:
    assert client.post("/orders/unknown/payment").status_code == 404


def test_unpaid_orders_are_reported_daily(
    client: TestClient, outbox: OutboxTester, mailer: Mock
) -> None:
    client.post("/orders", json={"id": "order-1", "product": "teapot"})
    client.post("/orders", json={"id": "order-2", "product": "kettle"})
    client.post("/orders/order-2/payment")

    outbox.advance(timedelta(days=1))

    mailer.send.assert_any_call("unpaid orders: 1", idempotency_key=ANY)
