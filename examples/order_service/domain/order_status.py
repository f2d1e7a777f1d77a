"""Order states and transitions.

PLACED ──pay──▶ PAID ──ship──▶ SHIPPED
   └────cancel────┴────▶ CANCELLED

The rules in order_rules.py enforce these transitions.
"""

import enum


class OrderStatus(enum.StrEnum):
    PLACED = "placed"
    PAID = "paid"
    SHIPPED = "shipped"
    CANCELLED = "cancelled"
