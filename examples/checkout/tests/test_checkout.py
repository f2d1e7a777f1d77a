"""The three services together. Time passes only in ``outbox.advance``."""

import datetime as dt

from fastapi.testclient import TestClient

from examples.checkout.contracts import PaymentRefunded
from examples.checkout.tests.customer import pay, place, status, submit
from pragmatic_ddd_pytest import OutboxTester

MINUTE = dt.timedelta(minutes=1)


def refunds(outbox: OutboxTester) -> list[str]:
    return [
        event.aggregate_id for event in outbox.committed() if isinstance(event, PaymentRefunded)
    ]


def test_order_that_is_paid_in_time_is_shipped(client: TestClient, outbox: OutboxTester) -> None:
    order = submit(client, place(client))
    outbox.advance(29 * MINUTE)

    pay(client, order)
    outbox.advance(60 * MINUTE)

    assert (status(client, order), refunds(outbox)) == ("shipped", [])


def test_rejected_shipment_is_refunded_once(client: TestClient, outbox: OutboxTester) -> None:
    order = submit(client, place(client), "PO Box 7")
    outbox.deliver()

    pay(client, order)
    outbox.deliver(duplicates=True)
    pay(client, order)

    assert (status(client, order), refunds(outbox)) == ("cancelled", [order])


def test_payment_after_the_timeout_is_refunded(client: TestClient, outbox: OutboxTester) -> None:
    order = submit(client, place(client))
    outbox.advance(30 * MINUTE)
    assert (status(client, order), refunds(outbox)) == ("cancelled", [])

    pay(client, order)

    assert refunds(outbox) == [order]


def test_payment_that_loses_the_race_is_refunded(client: TestClient, outbox: OutboxTester) -> None:
    order = submit(client, place(client))
    outbox.deliver()

    with outbox.outage():  # delays the payment's event, but not the timeout
        pay(client, order)
        outbox.advance(30 * MINUTE)
    outbox.deliver()

    assert (status(client, order), refunds(outbox)) == ("cancelled", [order])
