"""Requests, the events that they commit, and what the subscribers do with those."""

from typing import Any

from fastapi.testclient import TestClient

from examples.checkout.orders.domain import (
    Money,
    OrderCancelled,
    OrderedItem,
    OrderLineAdded,
    OrderPlaced,
    OrderSubmitted,
)
from examples.checkout.tests.customer import CUP, place, submit
from pragmatic_ddd_pytest import OutboxTester, assert_events


def error_types(body: dict[str, Any]) -> list[str]:
    return [error["type"] for error in body["detail"]]


def test_each_change_commits_its_event(client: TestClient, outbox: OutboxTester) -> None:
    order = place(client)
    client.post(f"/orders/{order}/lines", json=CUP)

    assert client.get(f"/orders/{order}").json() == {
        "id": order,
        "customer_id": "ann",
        "status": "placed",
        "total": "50.00 EUR",
    }
    cup = OrderedItem(sku="cup", quantity=2, unit_price=Money.of("12.50 EUR"))
    first, total = Money.of("25.00 EUR"), Money.of("50.00 EUR")
    assert_events(
        outbox.committed(),
        [
            OrderPlaced(aggregate_id=order, customer_id="ann", items=(cup,), total=first),
            OrderLineAdded(aggregate_id=order, item=cup, total=total),
        ],
    )


def test_repeated_request_places_no_second_order(client: TestClient, outbox: OutboxTester) -> None:
    order = place(client)

    response = client.post("/orders", json={"id": order, "customer_id": "ann", "items": [CUP]})

    assert response.status_code == 409
    assert error_types(response.json()) == ["shop.order.already-placed"]
    assert [type(event) for event in outbox.committed()] == [OrderPlaced]


def test_unknown_order_is_not_found(client: TestClient) -> None:
    assert client.get("/orders/unknown").status_code == 404
    assert client.post("/orders/unknown/lines", json=CUP).status_code == 404


def test_submitted_order_cannot_be_changed(client: TestClient, outbox: OutboxTester) -> None:
    order = submit(client, place(client))

    response = client.post(f"/orders/{order}/lines", json=CUP)

    assert response.status_code == 409
    assert error_types(response.json()) == ["shop.order.already-submitted"]
    assert [type(event) for event in outbox.committed()] == [OrderPlaced, OrderSubmitted]


def test_invalid_order_reports_every_error(client: TestClient, outbox: OutboxTester) -> None:
    def errors(*items: object) -> list[str]:
        response = client.post("/orders", json={"id": "o-1", "customer_id": "ann", "items": items})
        assert response.status_code == 422
        return error_types(response.json())

    assert errors() == ["has_lines"]
    assert errors(CUP | {"unit_price": "0.001"}) == ["decimal_max_places"]
    assert errors(CUP | {"quantity": 144}, CUP | {"currency": "USD"}) == [
        "is_within_limit",
        "has_one_currency",
    ]
    assert not outbox.committed()


def test_invalid_line_is_not_added(client: TestClient, outbox: OutboxTester) -> None:
    order = place(client)

    response = client.post(f"/orders/{order}/lines", json=CUP | {"currency": "USD"})

    assert error_types(response.json()) == ["has_one_currency"]
    assert client.get(f"/orders/{order}").json()["total"] == "25.00 EUR"
    assert [type(event) for event in outbox.committed()] == [OrderPlaced]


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
    first, second = place(client), place(client)
    place(client, "bob")
    submit(client, place(client))

    assert client.delete("/customers/ann").json() == {"cancelled_orders": 2}

    cancellations = [event for event in outbox.committed() if isinstance(event, OrderCancelled)]
    assert {event.aggregate_id for event in cancellations} == {first, second}
