"""Requests, the events that they commit, and what the subscribers do with those."""

import datetime as dt
from typing import Any

import pytest
from fastapi.testclient import TestClient

from examples.order_service.domain import (
    Money,
    OrderedItem,
    OrderLineAdded,
    OrderPaid,
    OrderPlaced,
    OrderShipped,
)
from examples.order_service.infrastructure.packing_list import PackingList
from pragmatic_ddd_pytest import OutboxTester, assert_events

CUP = {"sku": "cup", "quantity": 2, "unit_price": "12.50", "currency": "EUR"}


def place(client: TestClient, customer_id: str = "ann") -> str:
    response = client.post("/orders", json={"customer_id": customer_id, "items": [CUP]})
    assert response.status_code == 201
    return str(response.json()["id"])


def pay(client: TestClient, order_id: str) -> None:
    client.post(f"/orders/{order_id}/payment", json={"reference": "4711"}).raise_for_status()


def error_types(body: dict[str, Any]) -> list[str]:
    return [error["type"] for error in body["detail"]]


def test_each_change_commits_its_event(client: TestClient, outbox: OutboxTester) -> None:
    order = place(client)
    client.post(f"/orders/{order}/lines", json=CUP)
    pay(client, order)
    client.post(f"/orders/{order}/shipment", json={"tracking_code": "1Z"})

    assert client.get(f"/orders/{order}").json() == {
        "id": order,
        "customer_id": "ann",
        "status": "shipped",
        "total": "50.00 EUR",
    }
    cup = OrderedItem(sku="cup", quantity=2, unit_price=Money.of("12.50 EUR"))
    first, total = Money.of("25.00 EUR"), Money.of("50.00 EUR")
    assert_events(
        outbox.committed(),
        [
            OrderPlaced(aggregate_id=order, customer_id="ann", items=(cup,), total=first),
            OrderLineAdded(aggregate_id=order, item=cup, total=total),
            OrderPaid(aggregate_id=order, total=total, payment_reference="4711"),
            OrderShipped(aggregate_id=order, tracking_code="1Z"),
        ],
    )


def test_unknown_order_is_not_found(client: TestClient) -> None:
    assert client.get("/orders/unknown").status_code == 404
    assert client.post("/orders/unknown/lines", json=CUP).status_code == 404


def test_shipping_an_unpaid_order_is_a_conflict(client: TestClient, outbox: OutboxTester) -> None:
    order = place(client)

    response = client.post(f"/orders/{order}/shipment", json={"tracking_code": "1Z"})

    assert response.status_code == 409
    assert error_types(response.json()) == ["shop.order.not-paid"]
    assert [type(event) for event in outbox.committed()] == [OrderPlaced]


def test_invalid_order_reports_every_error(client: TestClient, outbox: OutboxTester) -> None:
    def errors(*items: object) -> list[str]:
        response = client.post("/orders", json={"customer_id": "ann", "items": items})
        assert response.status_code == 422
        return error_types(response.json())

    assert errors() == ["shop.order.no-lines"]
    assert errors(CUP | {"unit_price": "0.001"}) == ["decimal_max_places"]
    assert errors(CUP | {"quantity": 144}, CUP | {"currency": "USD"}) == [
        "shop.order.too-many-pieces",
        "shop.order.mixed-currencies",
    ]
    assert not outbox.committed()


def test_paid_orders_are_packed_once_unless_cancelled(
    client: TestClient, outbox: OutboxTester
) -> None:
    kept, cancelled = place(client), place(client)
    pay(client, kept)
    pay(client, cancelled)
    client.post(f"/orders/{cancelled}/cancellation", json={"reason": "too expensive"})

    outbox.deliver(duplicates=True)

    assert client.get("/packing-list").json() == [kept]


def test_a_cancellation_waits_for_the_retry_of_its_payment(
    client: TestClient, outbox: OutboxTester, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: object) -> None:
        raise TimeoutError

    kept, cancelled = place(client), place(client)
    pay(client, kept)
    pay(client, cancelled)
    client.post(f"/orders/{cancelled}/cancellation", json={"reason": "too expensive"})
    with monkeypatch.context() as patch:
        patch.setattr(PackingList, "put", fail)
        outbox.deliver(raise_errors=False)

    outbox.advance(dt.timedelta(seconds=1))

    assert client.get("/packing-list").json() == [kept]


def test_order_list_catches_up_after_an_outage(client: TestClient, outbox: OutboxTester) -> None:
    with outbox.outage():
        first, second, third = place(client), place(client), place(client)
        place(client, "bob")
        outbox.deliver()
        assert client.get("/customers/ann/orders").json() == {"orders": [], "total": 0}

    outbox.deliver()

    pages = [client.get(f"/customers/ann/orders?size=2&page={page}").json() for page in (1, 2)]
    assert [[row["id"] for row in page["orders"]] for page in pages] == [[third, second], [first]]
    assert pages[0]["total"] == 3


def test_closing_an_account_cancels_open_orders(client: TestClient, outbox: OutboxTester) -> None:
    shipped, paid, placed = place(client), place(client), place(client)
    place(client, "bob")
    pay(client, shipped)
    pay(client, paid)
    client.post(f"/orders/{shipped}/shipment", json={"tracking_code": "1Z"})

    assert client.delete("/customers/ann").json() == {"cancelled_orders": 2}

    assert {(event.aggregate_id, event.operation_code) for event in outbox.committed()[-2:]} == {
        (paid, "shop.order.close-account"),
        (placed, "shop.order.close-account"),
    }
