"""Which rows a shutdown still asks the store about."""

import datetime as dt
import time

import pytest

from pragmatic_ddd.application.outbox.eager.handover import RelayHandover
from pragmatic_ddd.application.outbox.relay_progress import RelayProgress
from tests.support.outbox_builders import DEADLINE


def ids_asked_about(*, grace, is_drained):
    asked = []
    relay = RelayProgress()
    handover = RelayHandover(
        relay=relay,
        has_sendable=asked.extend,
        can_relay_send=lambda: True,
        wake_relay=lambda: None,
        grace=grace,
    )
    handover.remember([1])
    if is_drained:
        relay.begin_round()
        relay.record_drained()
    handover.remember([2])

    assert handover.wait_until_sent(time.monotonic() + DEADLINE.total_seconds())
    return asked


@pytest.mark.parametrize(
    ("grace", "is_drained", "expected"),
    [
        (dt.timedelta(), True, [2]),
        (dt.timedelta(), False, [1, 2]),
        (dt.timedelta(hours=1), True, [1, 2]),
    ],
    ids=["drained", "behind a backlog", "a lane may still block it"],
)
def test_a_row_is_forgotten_once_the_relay_is_drained_after_its_grace(grace, is_drained, expected):
    assert ids_asked_about(grace=grace, is_drained=is_drained) == expected
