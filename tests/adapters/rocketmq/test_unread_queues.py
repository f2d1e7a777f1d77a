"""Queues that no consumer can read, and what the broker shows of a group's unread messages."""

import pytest

from pragmatic_ddd.application.events.positions import positions_of
from pragmatic_ddd.errors import PartitionUnavailableError
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.services import admin
from tests.support.shops.rocketmq import a_config, a_stored_event, an_event_manager, unique, warm_up
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rocketmq")


def _set_queues(topic, *, read, write):
    def counts():
        (broker,) = remoting_client(a_config()).route(topic).masters
        return broker.read_queues, broker.write_queues

    admin.update_topic(
        admin.broker_port(), topic, write, admin.MessageType.NORMAL, read_queues=read
    )
    eventually(lambda: counts() == (read, write), seconds=60)


def _is_sent(manager, queue):
    aggregates = (f"order-{number}" for number in range(1000))
    aggregate = next(
        name for name in aggregates if jump_consistent_hash(java_hash_code(name), 2) == queue
    )
    try:
        manager.publish_stored(a_stored_event(aggregate_id=aggregate))
    except PartitionUnavailableError as error:
        if "no consumer can read queue 1" not in str(error):
            raise
        return False
    return True


def test_events_for_a_queue_without_a_reader_wait_until_the_topic_is_repaired(topic):
    _set_queues(topic, read=1, write=2)

    with an_event_manager(topic) as manager:
        assert (_is_sent(manager, 0), _is_sent(manager, 1)) == (True, False)
        _set_queues(topic, read=3, write=2)  # as while queues are removed
        eventually(lambda: _is_sent(manager, 1))


def test_the_native_sender_holds_them_too(topic):
    _set_queues(topic, read=1, write=2)

    with an_event_manager(topic, sender="native") as manager:
        warm_up(manager)
        eventually(lambda: not _is_sent(manager, 1))  # its route is fetched in the background
        assert _is_sent(manager, 0)


def test_the_backlog_of_a_queue_starts_at_its_position_or_its_first_message(topic):
    group = unique("billing")
    admin.create_consumer_group(group)
    manager = an_event_manager(topic, consumer_group=group)
    first, second = queues_of(remoting_client(a_config()), topic)[:2]
    first.append(b"{}", {})
    second.append(b"{}", {})
    positions = positions_of(manager)
    assert list(positions.backlog(topic).values()) == [range(1), range(1)]

    first.store_position(group, 1)
    second.append(b"{}", {})
    assert list(positions.backlog(topic).values()) == [range(2)]
