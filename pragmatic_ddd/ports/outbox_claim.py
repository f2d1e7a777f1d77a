"""Lets a delivery store mark an outbox row as sent, in the commit that stores its event (ADR 0036).

With a broker, the sender passes each confirmed event to the store with its claim. Without one, the
eager publisher offers its claims in ``current_claims``, and the event manager passes them on.
"""

from collections.abc import Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Final

import attrs

from pragmatic_ddd.ports.outbox_message import ClaimedMessage

STORED_RECEIPT: Final = "in-process: stored for the durable subscribers"


@attrs.define(eq=False)
class OutboxClaim:
    """The claim on an event's outbox row, and what the delivery store has done with it.

    Attributes:
        claimed: The row and its claim token.
        receipt: The text for the row.
        may_be_marked: Set before the store tries to mark the row, because the response can be lost.
        is_marked: Set once the row is committed as SENT.
    """

    claimed: ClaimedMessage
    receipt: str = STORED_RECEIPT
    may_be_marked: bool = False
    is_marked: bool = False


current_claims: ContextVar[Mapping[str, OutboxClaim]] = ContextVar(
    "outbox_claims", default=MappingProxyType({})
)
"""The claims on the messages that this thread is publishing, by message id."""
