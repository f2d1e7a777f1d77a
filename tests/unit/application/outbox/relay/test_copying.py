"""When the relay pauses or suspends the database's copies."""

import datetime as dt

import attrs
import pytest

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.application.outbox.config import OutboxRelayConfig
from pragmatic_ddd.application.outbox.relay.copying import CopyRounds
from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.deliveries import ClaimedQueue
from pragmatic_ddd.ports.outbox_copy import Copied

OF_A_LARGE_COMMIT = Copied(
    event_types=["newsletter"],
    sent=[],
    queues=[],
    waiting=["busy"],
    needs_claim=False,
    is_full=True,
    next_in=None,
    last_in_line="newsletter",
    due_for=dt.timedelta(),
)
IDLE_QUEUE = ClaimedQueue(key="a", subscriber="idle", claim_token="token", deliveries=[])


class RejectedError(OutboxStoreError):
    retryable = False


@attrs.define
class ScriptedCopier:
    result: Copied | Exception
    now: float = 100.0

    def is_available(self):
        return True

    def copy(self, _request):
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    def watch_backlog(self, subscribers):
        return set(subscribers) == {"busy"}


def rounds_with(result):
    copier = ScriptedCopier(result)
    return CopyRounds(
        copier=copier, config=OutboxRelayConfig(), metrics=NoMetrics(), monotonic=lambda: copier.now
    )


@pytest.mark.parametrize(
    ("differences", "pauses"),
    [
        ({}, True),
        ({"is_full": False, "last_in_line": None}, False),
        ({"last_in_line": "invoice"}, False),
        ({"due_for": dt.timedelta(seconds=6)}, False),
        ({"queues": [IDLE_QUEUE]}, False),
    ],
)
def test_only_a_new_large_commit_for_busy_subscribers_is_paced(differences, pauses):
    rounds = rounds_with(attrs.evolve(OF_A_LARGE_COMMIT, **differences))

    rounds.next()

    assert bool(rounds.remaining_pause()) is pauses


@pytest.mark.parametrize(
    ("result", "warnings"),
    [(RejectedError("rejected"), 1), (attrs.evolve(OF_A_LARGE_COMMIT, event_types=[]), 0)],
)
def test_useless_copies_are_suspended_for_at_most_a_minute(result, warnings, caplog):
    rounds = rounds_with(result)

    for _ in range(10):
        assert rounds.is_available()
        rounds.next()
        assert not rounds.is_available()
        rounds.copier.now += 60

    assert len(caplog.records) == warnings


def test_an_outage_is_raised_and_suspends_the_copies():
    rounds = rounds_with(OutboxStoreError("the connection was lost"))

    with pytest.raises(OutboxStoreError, match="the connection was lost"):
        rounds.next()

    assert not rounds.is_available()
