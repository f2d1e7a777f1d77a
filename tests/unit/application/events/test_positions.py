"""The comparison of a group's position with what its broker still has."""

import types

import pytest

from pragmatic_ddd.application.events.broker import BrokerInternals
from pragmatic_ddd.application.events.positions import (
    GroupPositions,
    QueuePosition,
    Unread,
    intact_topics,
)
from pragmatic_ddd.errors import InfrastructureError


def a_manager(positions):
    return types.SimpleNamespace(internals=BrokerInternals(None, lambda: positions))


@pytest.mark.parametrize(
    ("offset", "stored", "expected"),
    [
        (3, range(3, 9), Unread(is_kept=True)),
        (9, range(9, 9), Unread(is_kept=True)),
        (None, range(9), Unread(is_kept=True)),  # an added queue
        (1, range(3, 9), Unread(expired=2)),
        (1, range(9, 9), Unread(expired=8)),
        (None, range(3, 9), Unread()),
        (10, range(3, 9), Unread()),
    ],
)
def test_one_queue_decides_for_its_topic(offset, stored, expected):
    assert Unread.of([QueuePosition(1, range(2)), QueuePosition(offset, stored)]) == expected


def test_nothing_is_known_without_a_position_or_after_an_error():
    class Unreachable(GroupPositions):
        def unread(self, topic):
            raise InfrastructureError(topic)

    assert Unread.of([QueuePosition(None, range(9))]) == Unread.of([]) == Unread()
    for manager in (a_manager(Unreachable()), a_manager(None), object()):
        assert not intact_topics(manager, ["orders"])


def test_a_broker_that_has_failed_is_not_asked_about_further_topics():
    asked = []

    class Failing(GroupPositions):
        def unread(self, topic):
            asked.append(topic)
            if topic != "a":
                raise InfrastructureError(topic)
            return Unread(is_kept=True)

    assert intact_topics(a_manager(Failing()), ["a", "b", "c"]) == {"a"}
    assert asked == ["a", "b"]
