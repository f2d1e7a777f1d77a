"""Commands are plain data. The domain validates them."""

import attrs

from examples.checkout.orders.domain import OrderedItem


@attrs.frozen(kw_only=True)
class PlaceOrder:
    customer_id: str
    items: tuple[OrderedItem, ...]


@attrs.frozen(kw_only=True)
class AddLine:
    order_id: str
    item: OrderedItem


@attrs.frozen(kw_only=True)
class SubmitOrder:
    order_id: str
    address: str


@attrs.frozen(kw_only=True)
class CancelOrder:
    order_id: str
    reason: str


@attrs.frozen(kw_only=True)
class CloseAccount:
    customer_id: str
