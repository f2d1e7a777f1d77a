"""Messages that the broker deletes before the group has read them."""

import datetime as dt
import logging
import re

import pytest

from pragmatic_ddd.errors import ConfigurationError
from tests.adapters.rocketmq.deployments.group import MARKS, Group, wait_for
from tests.adapters.rocketmq.earlier_events import queues, wait_until_stored
from tests.broker_suites.stored_positions import Worker, a_message, wait_for_gap
from tests.services.rocketmq import VERSION, VERSION_4
from tests.services.rocketmq_cluster import SHORT_RETENTION, disposable_cluster
from tests.support.shops.rocketmq import an_event_manager, unique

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


@pytest.fixture
def worker(cluster, tmp_path):
    topic = unique("events")
    cluster.create_topic(topic, "broker-a")
    url = f"rocketmq://{cluster.name_server.address}"
    return Worker(folder=tmp_path, url=url, topic=topic, group=unique("shop"))


@pytest.fixture
def publish(cluster, worker):
    def publish(*numbers):
        for number in numbers:
            events.publish_stored(a_message(number))

    settings = {"send_msg_timeout": dt.timedelta(seconds=20)}
    name_server = cluster.name_server.address
    with an_event_manager(worker.topic, name_server=name_server, **settings) as events:
        yield publish


@pytest.mark.parametrize("remaining", [(), (4,)], ids=["all", "some"])
def test_an_application_stops_at_expired_messages(cluster, worker, publish, remaining):
    """This test comes first, because RocketMQ 4 misreads a broker's first message once expired."""
    publish(1)
    worker.read(1)
    publish(2, 3)
    _expire_all_messages(cluster)
    publish(*remaining)

    with worker.application() as app:
        assert re.search(r"2 messages of .* expired unread \(offsets 1 to 2\)", wait_for_gap(app))
        assert worker.handled == [1]

        app.seek(worker.topic, to="after-gap")
        publish(5)

        worker.wait_for(1, *remaining, 5)


def test_an_application_continues_after_read_messages_have_expired(cluster, worker, publish):
    publish(1, 2)
    worker.read(1, 2)
    _expire_all_messages(cluster)

    with worker.application():
        publish(3)
        worker.wait_for(1, 2, 3)


def test_a_new_application_needs_a_start_until_the_messages_have_expired(cluster, worker, publish):
    """RocketMQ 4 reports offset 0 for a group that it does not know."""
    publish(1)
    wait_until_stored(cluster.name_server.address, worker.topic, 1)
    with pytest.raises(ConfigurationError, match="has earlier messages"):
        worker.application().start()

    _expire_all_messages(cluster)
    if cluster.version != VERSION_4:  # it corrects the offsets some time after the deletion
        wait_until_stored(cluster.name_server.address, worker.topic, 0)

    with worker.application():
        publish(2)
        worker.wait_for(2)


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
