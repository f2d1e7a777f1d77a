"""Without a broker, the database can copy outbox rows to their deliveries by itself (ADR 0036)."""

import datetime as dt
from collections.abc import Collection, Sequence

import attrs

from pragmatic_ddd.ports.deliveries import ClaimedQueue
from pragmatic_ddd.ports.outbox_message import Delivered


@attrs.frozen(kw_only=True)
class CopyRequest:
    """The batch that a relay asks for.

    Attributes:
        limit: The maximum number of rows.
        max_bytes: The batch takes no further row once its payloads reach this size.
        reads_messages: Whether to fill ``Copied.sent``.
    """

    limit: int
    max_bytes: int
    reads_messages: bool = False


@attrs.frozen(kw_only=True)
class Copied:
    """The rows that one commit has stored for their subscribers, and marked as sent.

    Attributes:
        event_types: The event name of each row.
        sent: The rows, if the request has asked for them.
        queues: The new queues that this process has claimed.
        waiting: The subscribers that have new deliveries which are not claimed.
        needs_claim: Whether it has left due rows that only a claim can take.
        is_full: Whether the batch has reached a limit, so that more rows are probably due.
        next_in: Unless it is full, the time until the next row is due, if there is one.
        last_in_line: If it is full, the event name of the due row that a relay would take last.
        due_for: How long the batch's last row had been due, including any backdating.
    """

    event_types: Sequence[str]
    sent: Sequence[Delivered]
    queues: Sequence[ClaimedQueue]
    waiting: Collection[str]
    needs_claim: bool
    is_full: bool
    next_in: dt.timedelta | None
    last_in_line: str | None
    due_for: dt.timedelta
