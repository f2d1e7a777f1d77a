"""The shop's events, with only the fields that this service needs.

The two services share event names and JSON fields, but not these classes.
"""

from pragmatic_ddd import DomainEvent


class OrderPaid(DomainEvent, name="shop.order.paid"):
    payment_reference: str


class OrderCancelled(DomainEvent, name="shop.order.cancelled"):
    reason: str


EVENTS = (OrderPaid, OrderCancelled)
