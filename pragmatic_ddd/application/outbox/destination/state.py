"""What the database knows about the destination of an outbox. Times are Unix times on its clock."""

from collections.abc import Collection, Mapping

import attrs


@attrs.frozen(kw_only=True)
class DestinationRecord:
    """The shared record of one outbox. Its field names are a stored format: see ADR 0040.

    Attributes:
        present: The destination whose senders may claim rows.
        since: When they could begin, which is after any displaced senders had stopped.
        admitted_at: When each destination that may still return was first admitted. Unless a
            takeover is provisional, it has only the present one.
        has_sent: Whether a row was sent since the present destination was first admitted.
        leases: When the lease of each of its running senders expires.
        retired: The destination that a confirmed move has replaced.
    """

    present: str
    since: float
    admitted_at: Mapping[str, float]
    has_sent: bool = False
    leases: Mapping[str, float] = attrs.field(factory=dict)
    retired: str | None = None

    @property
    def earliest(self) -> str:
        """The destination that was admitted first, and so may always return."""
        return min(self.admitted_at, key=self.admitted_at.__getitem__)


@attrs.frozen(kw_only=True)
class OutboxState:
    """One reading of the database, for one sender.

    Attributes:
        now: The time of the reading.
        record: The stored record, or else what the receipts show. It is ``None`` without both.
        is_stored: Whether the record is in its row exactly like this.
        can_store: Whether the table for that row exists, and this user may read it.
        last_sent_at: The latest receipt of each destination, if the record comes from receipts.
        has_older_rows: Whether rows from before the sender's start are waiting.
        groups: The groups that have durable subscribers, or ``None`` if they are unknown. Like
            ``has_older_rows``, they are read only for a sender of another destination.
    """

    now: float
    record: DestinationRecord | None
    is_stored: bool = True
    can_store: bool = True
    last_sent_at: Mapping[str, float] = attrs.field(factory=dict)
    has_older_rows: bool = False
    groups: Collection[str] | None = None
