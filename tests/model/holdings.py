"""The claims that one path of a simulated process holds and has not settled."""

from collections.abc import Iterable

import attrs

from pragmatic_ddd.ports import ClaimedMessage, OutboxMessage
from tests.model.history import History
from tests.model.world_clock import WorldClock

_ROUNDING_SECONDS = 0.002  # SQLite's clock has milliseconds


@attrs.define(eq=False)
class Holdings:
    """The outstanding claims.

    Attributes:
        others: The holdings of the other paths and live processes.
    """

    history: History
    clock: WorldClock
    others: "list[Holdings]"
    _claims: dict[tuple[int, str], ClaimedMessage] = attrs.field(factory=dict, init=False)
    _newest: dict[str, ClaimedMessage] = attrs.field(factory=dict, init=False)

    def take(self, claimed: Iterable[ClaimedMessage]) -> None:
        """Record new claims. A process that was suspended meanwhile may already have lost them."""
        for claim in claimed:
            if self._is_in_lease(claim) and any(
                other.still_holds(claim.id) for other in self.others if other is not self
            ):
                self.history.breaks(f"{claim.message.message_id} is held by two")
            self._claims[claim.id, claim.claim_token] = claim
            self._newest[claim.message.message_id] = claim

    def let_go(self, claimed: Iterable[ClaimedMessage]) -> None:
        for claim in claimed:
            self._claims.pop((claim.id, claim.claim_token), None)

    def claim_of(self, message: OutboxMessage) -> ClaimedMessage:
        """Return the claim under which a message is being sent."""
        return self._newest[message.message_id]

    def still_holds(self, row_id: int) -> bool:
        """Whether it may believe that a row is its own."""
        return any(
            claim.id == row_id and self._is_in_lease(claim) for claim in self._claims.values()
        )

    def names(self) -> list[str]:
        return sorted(claim.message.message_id for claim in self._claims.values())

    def _is_in_lease(self, claimed: ClaimedMessage) -> bool:
        return claimed.deadline > self.clock.monotonic() + _ROUNDING_SECONDS
