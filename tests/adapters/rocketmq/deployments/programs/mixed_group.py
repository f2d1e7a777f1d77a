"""The programs of ``test_mixed_group.py``."""

import sys
from functools import partial

from pragmatic_ddd_rocketmq import leave_process
from tests.adapters.rocketmq.deployments.group import record
from tests.support.shops.events import OrderPaid
from tests.support.shops.rocketmq import an_event_manager


def native_member(topic, group, name_server, journal_file):
    member = an_event_manager(
        topic, consumer="native", consumer_group=group, name_server=name_server
    )
    handler = partial(record, journal_file, "native")
    member.register_subscriber("journal", OrderPaid, handler)
    with member:
        sys.stdin.readline()
    leave_process(0)
