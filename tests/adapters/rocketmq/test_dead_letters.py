"""Any message can be dead-lettered, so none blocks its queue."""

import pytest

from pragmatic_ddd_rocketmq.messages import MAX_BODY_BYTES
from tests.adapters.rocketmq.unreadable_messages import (
    assert_all_are_dead_letters,
    send_unreadable_messages,
)
from tests.services.admin import create_topic
from tests.support import child
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import unique

_PROGRAMS = "tests.adapters.rocketmq.programs.consumer_subscribers"

pytestmark = pytest.mark.service("rocketmq")


@pytest.fixture
def group():
    group = unique("warehouse")
    create_topic(f"{group}-dead-letter", 1)
    return group


@pytest.mark.parametrize("sender", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_any_message_can_be_dead_lettered(topic, group, sender):
    with child.started(f"{_PROGRAMS}:show_totals", topic, group, sender) as consumer:
        consumer.wait_for_line("started")
        send_unreadable_messages(topic, OrderPaid.event_type)
        consumer.wait_for_line("paid 7")

    assert_all_are_dead_letters(group, max_body_bytes=MAX_BODY_BYTES)
