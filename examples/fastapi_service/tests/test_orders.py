"""Requests, and the background work that follows them."""

import json
import logging
from datetime import timedelta
from decimal import Decimal
from unittest.mock import ANY, Mock

import pytest
from fastapi.testclient import TestClient
from pragmatic_ddd import ForeignEventError, OperationError
from pragmatic_ddd_pytest import OutboxTester, assert_events

from shop.domain import Order, OrderPaid
from shop.jobs import SendReceipt
from shop.money import Money


def an_order(*amounts: object, product: str = "teapot", currency: str = "EUR") -> object:
    prices = [{"amount": amount, "currency": currency} for amount in amounts]
    return {"lines": [{"product": product, "price": price} for price in prices]}


def place_order(client: TestClient) -> str:
    return str(client.post("/orders", json=an_order("12.50")).json()["id"])


def test_a_paid_order_is_packed_and_gets_a_receipt(
    client: TestClient, outbox: OutboxTester, mailer: Mock
) -> None:
    order_id = place_order(client)
    assert client.post(f"/orders/{order_id}/payment").json()["status"] == "paid"

    outbox.deliver()

    assert client.get(f"/orders/{order_id}").json()["status"] == "packed"
    mailer.send.assert_called_once_with(f"receipt for {order_id}", idempotency_key=ANY)


def test_a_receipt_is_sent_after_a_long_outage(
    client: TestClient, outbox: OutboxTester, mailer: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR, "pragmatic_ddd")  # each failed attempt logs a warning
    mailer.send.side_effect = ConnectionError
    order_id = place_order(client)
    client.post(f"/orders/{order_id}/payment")
    outbox.advance(timedelta(hours=12), raise_errors=False)

    mailer.send.reset_mock(side_effect=True)
    outbox.advance(timedelta(minutes=10))

    mailer.send.assert_any_call(f"receipt for {order_id}", idempotency_key=ANY)


def test_an_order_is_read_with_its_lines_and_total(client: TestClient) -> None:
    placed = client.post("/orders", json=an_order("0.1", 0.2, product="急須 🫖")).json()

    assert [line["product"] for line in placed["lines"]] == ["急須 🫖", "急須 🫖"]
    assert placed["total"] == {"amount": "0.30", "currency": "EUR"}
    assert client.get(f"/orders/{placed['id']}").json() == placed


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (an_order(), "needs a line"),
        (an_order("600", "500"), "at most 1000 EUR, got 1100.00 EUR"),
        (an_order("1.005"), "at most 2 decimal places"),
        (an_order("-1"), "must be from 0"),
        (an_order("1e100"), "must be from 0"),
        (an_order("1", "9999999999"), "must be from 0"),
        (an_order(float("nan")), "finite number"),
        (an_order("1", currency="USD"), "expected an amount in EUR"),
        (an_order("1", currency="euro"), "a code such as EUR"),
        (an_order("1", product=" "), "should match pattern"),
    ],
)
def test_an_invalid_order_is_rejected(client: TestClient, body: object, reason: str) -> None:
    headers = {"Content-Type": "application/json"}  # json= cannot send NaN

    response = client.post("/orders", content=json.dumps(body), headers=headers)

    assert response.status_code == 422
    assert reason in response.text
    assert client.get("/orders").json()["orders"] == []


def test_an_idempotency_key_places_one_order(client: TestClient) -> None:
    headers = {"Idempotency-Key": "key-1"}

    first = client.post("/orders", json=an_order("1"), headers=headers)
    repeated = client.post("/orders", json=an_order("1"), headers=headers)
    changed = client.post("/orders", json=an_order("2"), headers=headers)

    assert (first.status_code, repeated.status_code, changed.status_code) == (201, 201, 422)
    assert client.get("/orders").json()["orders"] == [first.json()] == [repeated.json()]


def test_orders_are_listed_in_pages(client: TestClient) -> None:
    order_ids = [place_order(client) for _ in range(4)]

    first = client.get("/orders", params={"limit": 2}).json()
    last = client.get("/orders", params={"limit": 2, "cursor": first["next_cursor"]}).json()

    assert [order["id"] for order in first["orders"] + last["orders"]] == order_ids[::-1]
    assert last["next_cursor"] is None
    assert client.get("/orders", params={"cursor": first["next_cursor"][1:]}).status_code == 422


def test_an_order_is_paid_once(client: TestClient, outbox: OutboxTester) -> None:
    order_id = place_order(client)
    client.post(f"/orders/{order_id}/payment")

    assert client.post(f"/orders/{order_id}/payment").status_code == 422
    paid = OrderPaid(aggregate_id=order_id, total=Money(Decimal("12.50"), "EUR"))
    assert_events(outbox.committed(), [paid, SendReceipt(order_id=order_id)])


def test_an_unknown_order_cannot_be_paid(client: TestClient) -> None:
    assert client.post("/orders/unknown/payment").status_code == 404


@pytest.mark.parametrize(
    "bug",
    [
        ForeignEventError("shop.order", "1", "shop.order.paid", "2"),
        OperationError("shop.order", ""),
    ],
)
def test_a_bug_in_the_model_is_a_server_error(
    client: TestClient, monkeypatch: pytest.MonkeyPatch, bug: Exception
) -> None:
    monkeypatch.setattr(Order, "pay", Mock(side_effect=bug))
    order_id = place_order(client)

    with pytest.raises(type(bug)):  # the test client raises what a server logs as a 500
        client.post(f"/orders/{order_id}/payment")


def test_unpaid_orders_are_reported_daily(
    client: TestClient, outbox: OutboxTester, mailer: Mock
) -> None:
    place_order(client)
    client.post(f"/orders/{place_order(client)}/payment")

    outbox.advance(timedelta(days=1))

    mailer.send.assert_any_call("unpaid orders: 1", idempotency_key=ANY)
