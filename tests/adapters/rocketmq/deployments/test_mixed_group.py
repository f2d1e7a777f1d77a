"""A rolling deploy from Java's consumer to the built-in one."""

import pytest

from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.java_peer import orderly_member
from tests.services.rocketmq_cluster import disposable_cluster

pytestmark = MARKS

# The Java client rebalances every 20 s, and can leave its locks to expire.
_TAKEOVER_SECONDS = 180
_STEADY_ROUNDS = 125  # longer than its rebalancing interval


@pytest.fixture
def group(tmp_path):
    with disposable_cluster(tmp_path) as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")  # with one broker, both allocation strategies are similar
        with Group(cluster) as group:
            yield group


def test_a_group_with_a_java_member_rolls_on_to_builtin_members(group, record_property):
    def wait_for_readers(step, *members):
        record_property(step, group.wait_for_readers(*members, seconds=_TAKEOVER_SECONDS))

    def readers_between(first_round, last_round):
        entries = [entry for entry in group.journal if first_round <= entry.number <= last_round]
        return {(entry.aggregate, entry.member) for entry in entries}

    name_server = group.cluster.name_server.address
    group.publish_rounds()
    with (
        orderly_member(name_server, group.topic, group.name, group.journal_file) as java,
        repeating(group.publish_rounds),
    ):
        wait_for_readers("java starts", "java")
        group.join("first")
        wait_for_readers("first joins", "java", "first")
        first_round = group.rounds
        last_round = first_round + _STEADY_ROUNDS
        wait_for(lambda: group.rounds > last_round, "steady traffic", _TAKEOVER_SECONDS)
        readers = readers_between(first_round, last_round)
        assert sorted(aggregate for aggregate, _ in readers) == sorted(group.aggregates)

        group.join("second")
        wait_for_readers("second joins", "java", "first", "second")
        java.communicate(timeout=60)
        wait_for_readers("java leaves", "first", "second")

    record_property("duplicates", group.verify())
    record_property("events", group.rounds * len(group.aggregates))
    group.wait_until_committed()
