"""The payment service's route."""

from fastapi import APIRouter

from examples.checkout.api.dependencies import App
from examples.checkout.api.schemas import Id
from examples.checkout.payments import PaymentStatus, record_payment

router = APIRouter()


@router.post("/payments/{order_id}")
async def receive_payment(order_id: Id, app: App) -> PaymentStatus:
    """Stand in for a payment provider's webhook, which is repeated until it succeeds."""
    return await app.execute(record_payment, order_id)
