"""Runs one relay round, and returns the statements that it has executed."""

import logging
from collections.abc import Iterable
from unittest.mock import patch

from pymysql.connections import Connection

from pragmatic_ddd.application.outbox.relay.batches import RelayRound
from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay
from pragmatic_ddd.errors import EventPublishError, EventRejectedError
from pragmatic_ddd.ports import OutboxMessage, Receipt
from tests.support.costs.databases import BenchDatabase, BenchError
from tests.support.costs.fill import Rows, refill
from tests.support.costs.publisher import NoPublisher
from tests.support.sqlalchemy.statements import statements_of

_BATCH = 200
_CLEAN = Rows(count=_BATCH)
# Four of each aggregate in the batch, and as many waiting behind it.
_TROUBLED = Rows(count=2 * _BATCH, aggregates=50)
_REJECTED = {"order-1"}
_REFUSED = {"order-2", "order-3"}


class TroubledPublisher(NoPublisher):
    """Rejects one aggregate's events for good, and refuses those of two others for now."""

    def publish_stored(self, message: OutboxMessage) -> Receipt:
        if message.aggregate_id in _REJECTED:
            raise EventRejectedError(message.message_id, message.event_type, "rejected")
        if message.aggregate_id in _REFUSED:
            raise EventPublishError(message.message_id, message.event_type, "refused for now")
        return super().publish_stored(message)


def of_clean_round(database: BenchDatabase) -> list[str]:
    """Return the statements of a round that sends a whole batch."""
    relay = OutboxRelay(store=database.store(), publisher=NoPublisher())
    refill(database, _CLEAN)
    relay.run_once()  # the first one has more to say to a server
    refill(database, _CLEAN)
    with statements_of(database.engine) as statements:
        _check(relay.run_once(), sent=_BATCH, failed=0, dead=0)
    return without_opening(statements)


def of_troubled_round(database: BenchDatabase) -> list[str]:
    """Return those of a round with failures, a dead letter, and rows postponed and given back."""
    relay = OutboxRelay(store=database.store(), publisher=TroubledPublisher())
    refill(database, _CLEAN)
    relay.run_once()  # the first one has more to say to a server
    refill(database, _TROUBLED)
    logging.disable()  # of what fails here a person is to hear nothing
    try:
        with statements_of(database.engine) as statements:
            _check(relay.run_once(), sent=_BATCH - 12, failed=2, dead=1)
    finally:
        logging.disable(logging.NOTSET)
    return without_opening(statements)


def without_opening(statements: Iterable[str]) -> list[str]:
    """Leave out what opens a transaction: BEGIN on SQLite, and two statements on MariaDB."""
    opening = "BEGIN", "SET TRANSACTION", "START TRANSACTION"
    return [statement for statement in statements if not statement.startswith(opening)]


def round_trips_of_clean_round(database: BenchDatabase) -> int:
    """Return what PyMySQL sends in a clean round, COMMIT and ROLLBACK included."""
    relay = OutboxRelay(store=database.store(), publisher=NoPublisher())
    refill(database, _CLEAN)
    relay.run_once()
    refill(database, _CLEAN)
    with patch.object(
        Connection,
        "_execute_command",
        autospec=True,
        side_effect=Connection._execute_command,  # type: ignore[attr-defined]  # not in the stubs
    ) as sent:
        _check(relay.run_once(), sent=_BATCH, failed=0, dead=0)
    return sent.call_count


def _check(done: RelayRound, *, sent: int, failed: int, dead: int) -> None:
    if (done.sent, done.failed, done.dead) != (sent, failed, dead):
        raise BenchError(
            f"expected {sent} sent, {failed} failed and {dead} dead-lettered, got {done}"
        )
