"""A rolling deploy from Java's and librocketmq's consumers to the built-in one."""

import pytest

from tests.adapters.rocketmq.deployments.group import MARKS, Group, repeating, wait_for
from tests.java_peer import orderly_member
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support import child

pytestmark = MARKS

# The other clients rebalance every 20 s, and can leave their locks to expire.
_TAKEOVER_SECONDS = 180
_STEADY_ROUNDS = 125  # longer than their rebalancing interval


@pytest.fixture
def group(tmp_path):
    with disposable_cluster(tmp_path) as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")  # with one broker, both allocation strategies are similar
        with Group(cluster) as group:
            yield group


def _native_member(group):
    return child.started(
        "tests.adapters.rocketmq.deployments.programs.mixed_group:native_member",
        group.topic,
        group.name,
        group.cluster.name_server.address,
        str(group.journal_file),
    )


def test_three_clients_share_a_group_and_roll_on_to_builtin_members(group, record_property):
    def wait_for_readers(step, *members):
        record_property(step, group.wait_for_readers(*members, seconds=_TAKEOVER_SECONDS))

    def readers_between(first_round, last_round):
        entries = [entry for entry in group.journal if first_round <= entry.number <= last_round]
        return {(entry.aggregate, entry.member) for entry in entries}

    name_server = group.cluster.name_server.address
    group.publish_rounds()
    with (
        orderly_member(name_server, group.topic, group.name, group.journal_file) as java,
        _native_member(group) as native,
        repeating(group.publish_rounds),
    ):
        wait_for_readers("java and native start", "java", "native")
        group.join("first")
        wait_for_readers("first joins", "java", "native", "first")
        first_round = group.rounds
        last_round = first_round + _STEADY_ROUNDS
        wait_for(lambda: group.rounds > last_round, "steady traffic", _TAKEOVER_SECONDS)
        readers = readers_between(first_round, last_round)
        assert sorted(aggregate for aggregate, _ in readers) == sorted(group.aggregates)

        group.join("second")
        wait_for_readers("second joins", "java", "native", "first", "second")
        native.tell("stop")
        assert native.end() == 0
        wait_for_readers("native leaves", "java", "first", "second")
        java.communicate(timeout=60)
        wait_for_readers("java leaves", "first", "second")

    record_property("duplicates", group.verify())
    record_property("events", group.rounds * len(group.aggregates))
    group.wait_until_committed()
