"""Messages that the broker deletes before the group has read them."""

import logging
import re

import pytest

from tests.adapters.rocketmq.deployments.group import MARKS, Group, wait_for
from tests.adapters.rocketmq.earlier_events import queues
from tests.services.rocketmq import VERSION, VERSION_4
from tests.services.rocketmq_cluster import SHORT_RETENTION, disposable_cluster

pytestmark = MARKS


@pytest.fixture(scope="module", params=[VERSION_4, VERSION])
def cluster(request, tmp_path_factory):
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster"), request.param) as cluster:
        cluster.add_broker("broker-a", SHORT_RETENTION)
        yield cluster


def _expire_all_messages(cluster):
    """Watch the files, because RocketMQ 4 still reports the offsets of a fully expired queue."""
    files = list((cluster.brokers["broker-a"].folder / "store" / "commitlog").iterdir())
    cluster.create_topic("filler", "broker-a")
    filler = queues(cluster.name_server.address, "filler")[0]
    for _ in range(4):  # each needs a file, and the broker has allocated some in advance
        filler.append(b"x" * 600_000, {})
    wait_for(lambda: not any(path.exists() for path in files), "the deletion", 120)


@pytest.mark.parametrize("remaining_rounds", [0, 2])
def test_expired_messages_are_counted_in_an_error_and_skipped(cluster, remaining_rounds, caplog):
    with Group(cluster) as group:
        member = group.join("before")
        group.publish_rounds(2)
        group.verify()
        member.shutdown()
        group.clear_journal()
        group.publish_rounds(5)
        _expire_all_messages(cluster)
        group.publish_rounds(remaining_rounds)

        member = group.join("after")
        group.wait_until_committed()
        group.publish_rounds()

        assert group.verify(first_round=7) == 0
        assert member.check_health().is_ready
    errors = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert len(errors) == len(group.aggregates)
    for error in errors:
        assert re.search(r": 5 message\(s\) of .* expired unread \(offsets 2 to 6\)", error)
