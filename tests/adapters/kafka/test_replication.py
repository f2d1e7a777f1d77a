"""``topics create`` and ``doctor`` warn about one replica if the cluster has several brokers."""

import datetime as dt

import pytest
from confluent_kafka.admin import AdminClient

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd_kafka.topic_setup import create_single_partition_topics
from tests.services.disposable import disposable
from tests.support.shops.kafka import a_config, an_event_manager, unique
from tests.support.waiting import holds

pytestmark = [pytest.mark.service("kafka"), pytest.mark.timeout(600)]

_DEADLINE = dt.timedelta(seconds=120)
_WARNING = "replication: 1; warning: only one replica, although the cluster has 2 brokers"


def _broker_count(address):
    return len(AdminClient({"bootstrap.servers": address}).list_topics(timeout=60).brokers)


@pytest.fixture(scope="module")
def two_brokers(tmp_path_factory):
    folder = tmp_path_factory.mktemp("kafka-cluster")
    with (
        disposable("kafka", folder / "first") as first,
        disposable("kafka", folder / "second", joins=first.server.ports[0]) as second,
    ):
        assert holds(lambda: _broker_count(first.url) == _broker_count(second.url) == 2, _DEADLINE)
        yield {"bootstrap_servers": first.url, "send_timeout": dt.timedelta(seconds=30)}


class Shop:
    """An event topic, and a group's dead-letter and delay topics."""

    def __init__(self, **settings):
        self.topic, group = unique("events"), unique("billing")
        self.names = [self.topic, f"{group}-dead-letter", f"{group}-delay"]
        delay = dt.timedelta(minutes=1)
        self.manager = an_event_manager(self.topic, consumer_group=group, delay=delay, **settings)

    def create(self, status, **options):
        results = self.manager.create_topics([self.topic], TopicOptions(queues=2, **options))
        assert [(result.name, result.status) for result in results] == [
            (n, status) for n in self.names
        ]
        return [result.detail for result in results]

    def findings(self):
        """Return the findings, once all topics are visible and have leaders."""
        found = []

        def is_settled():
            found[:] = self.manager.diagnose([self.topic])
            return not any(
                finding.severity == "error" or "cannot" in finding.problem for finding in found
            )

        assert holds(is_settled, _DEADLINE)
        return found


def test_one_broker_gives_no_warning():
    shop = Shop()

    details = shop.create("missing", dry_run=True) + shop.create("created")

    assert shop.findings() == []
    assert "warning" not in str(details + shop.create("exists"))


@pytest.mark.slow
@pytest.mark.parametrize("replication", [None, 1], ids=["cluster-default", "explicit"])
def test_one_replica_on_two_brokers_is_a_warning(two_brokers, replication):
    shop = Shop(**two_brokers)

    planned = shop.create("missing", dry_run=True, replication=replication)
    created = shop.create("created", replication=replication)
    findings = shop.findings()
    existing = shop.create("exists")

    assert all(_WARNING in detail for detail in (*planned, *created, *existing))
    assert "--replication 2" in planned[0]
    assert sorted(finding.problem.split()[1] for finding in findings) == sorted(shop.names)
    for finding in findings:
        assert finding.severity == "warning"
        assert "only one replica" in finding.problem
        assert "kafka-reassign-partitions.sh" in finding.fix


@pytest.mark.slow
def test_two_replicas_give_no_warning(two_brokers):
    shop = Shop(**two_brokers)

    created = shop.create("created", replication=2)

    assert shop.findings() == []
    assert set(created) == {"partitions: 2, replication: 2"}
    # A broker that does not list a new topic yet leads to "created by another client".
    assert holds(lambda: shop.create("exists") == created, _DEADLINE)


@pytest.mark.slow
def test_single_partition_topics_get_the_warning(two_brokers):
    config, topics = a_config(**two_brokers), {unique("history"): {"retention.ms": "-1"}}

    (created,) = create_single_partition_topics(config, topics, TopicOptions(), None)
    (existing,) = create_single_partition_topics(config, topics, TopicOptions(), None)

    assert (created.status, existing.status) == ("created", "exists")
    assert f"partitions: 1, {_WARNING}" in created.detail
    assert "warning: only one replica" in existing.detail
