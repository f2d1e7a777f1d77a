"""The comparison of a group's position with what its broker still has."""

import pytest

from pragmatic_ddd.application.events.positions import QueuePosition, Unread


@pytest.mark.parametrize(
    ("offset", "stored", "expired"),
    [
        (3, range(3, 9), 0),
        (9, range(9, 9), 0),
        (1, range(3, 9), 2),
        (1, range(9, 9), 8),
        (None, range(3, 9), 0),  # an added queue
        (10, range(3, 9), 0),
    ],
)
def test_the_expired_messages_of_all_queues_are_added_up(offset, stored, expired):
    queues = [QueuePosition(0, range(1, 2)), QueuePosition(offset, stored)]

    assert Unread.of(queues) == Unread(expired=1 + expired)
