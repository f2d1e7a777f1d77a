"""Order states and transitions.

PLACED ──submit──▶ SUBMITTED ──ship──▶ SHIPPED
   └──cancel──▶ CANCELLED ◀┘ abort

The rules in order_rules.py enforce these transitions.
"""

import enum


class OrderStatus(enum.StrEnum):
    PLACED = "placed"
    SUBMITTED = "submitted"
    SHIPPED = "shipped"
    CANCELLED = "cancelled"
