"""The requests that the tests share."""

from fastapi.testclient import TestClient

from pragmatic_ddd.domain import uuid7_text

CUP = {"sku": "cup", "quantity": 2, "unit_price": "12.50", "currency": "EUR"}


def place(client: TestClient, customer_id: str = "ann") -> str:
    order = {"id": uuid7_text(), "customer_id": customer_id, "items": [CUP]}
    response = client.post("/orders", json=order)
    assert response.status_code == 201
    return str(response.json()["id"])


def submit(client: TestClient, order_id: str, address: str = "1 Main Street") -> str:
    client.post(f"/orders/{order_id}/checkout", json={"address": address}).raise_for_status()
    return order_id


def pay(client: TestClient, order_id: str) -> None:
    client.post(f"/payments/{order_id}").raise_for_status()


def status(client: TestClient, order_id: str) -> str:
    return str(client.get(f"/orders/{order_id}").json()["status"])
