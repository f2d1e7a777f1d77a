"""A group that was deleted with its offsets."""

import datetime as dt
import secrets
import time

import pytest

from pragmatic_ddd.application.consumer.lost_position import LostPositionError
from pragmatic_ddd_rocketmq_remoting.client import Client
from pragmatic_ddd_rocketmq_remoting.lost_offsets import OffsetCheck
from pragmatic_ddd_rocketmq_remoting.protocol import RequestCode
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from pragmatic_ddd_rocketmq_remoting.routes import NameServers
from pragmatic_ddd_sqlalchemy.deliveries.progress import Progress
from tests.broker_suites.durable_brokers import Counted
from tests.broker_suites.lost_positions import LostPositionTests, printed_commands
from tests.services import admin, remoting
from tests.services.rocketmq import broker_port, name_server_port
from tests.services.rocketmq_cluster import run_mqadmin
from tests.support.durable.service import Echo
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rocketmq")

_RETENTION = dt.timedelta(days=7)


def _client():
    return Client(name_servers=NameServers.parse(name_server_port().address), timeout_seconds=10)


def _queues(topic):
    return queues_of(_client(), topic)


def test_a_queue_that_is_only_written_does_not_prolong_the_wait():
    topic = group = f"lost-{secrets.token_hex(6)}"
    admin.update_topic(broker_port(), topic, 2, admin.MessageType.NORMAL, read_queues=1)
    admin.create_consumer_group(group)
    eventually(lambda: admin.has_route(topic))
    readable, unreadable = _queues(topic)
    for queue in (readable, unreadable):
        queue.append(b"old", {})
    later = dt.datetime.now(dt.UTC) + _RETENTION
    check = OffsetCheck(client=_client(), group=group, covered_since=lambda _: later)
    with pytest.raises(LostPositionError):
        check.verify(topic)

    readable.store_position(group, 1)  # as far as a reset goes

    check.verify(topic)


class TestRocketMq(LostPositionTests):
    """The broker sets a message's time, so the deliveries are made to cover the later messages."""

    over = "rocketmq"

    @pytest.fixture(autouse=True)
    def _without_purge(self, monkeypatch):
        """The deliveries arrive in the future, which the purge would take for progress."""
        monkeypatch.setattr(Progress, "purgeable", lambda *_: [])

    def create_topic(self, worker):
        self.worker = worker
        self.covered_since = int(time.time())

    def publish(self, worker, number, *, days_ago):
        with worker.application(roles="write") as app:
            app.event_manager.publish(Counted(aggregate_id="a", number=number))
        if days_ago > 10:
            self.covered_since = int(time.time()) + 1
            eventually(lambda: time.time() > self.covered_since)

    def age_deliveries(self, worker, *, purged):
        since = dt.datetime.fromtimestamp(self.covered_since, dt.UTC)
        worker.age_deliveries(purged=purged, arrived_at=since + _RETENTION / 4)

    def forget_position(self, worker):
        fields = {"groupName": worker.group, "cleanOffset": "true"}
        remoting.request(broker_port(), remoting.RequestCode.DELETE_SUBSCRIPTIONGROUP, fields)

    def is_absent(self, worker):
        queue = _queues(worker.topic)[0]
        request = RequestCode.QUERY_TOPIC_CONSUME_BY_WHO
        response = queue.client.call(queue.broker, request, {"topic": worker.topic})
        return worker.group.encode() not in response.body

    def run(self, command):
        assert command[:5] == ["pragmatic-ddd", "topics", "create", "&&", "mqadmin"]
        self.worker.application().create_topics()
        output = run_mqadmin(self.worker.service.folder / "mqadmin", command[5:])
        assert "Exception" not in output, output

    def test_the_wait_also_ends_with_a_position_from_topics_create(self, tmp_path):
        worker = self.worker_without_position(tmp_path)

        with worker.application() as app:
            printed_commands(app)
            assert worker.handled == []
            worker.application().create_topics(start_from="start")
            worker.wait_for(1, 3)

    def test_a_new_topic_gets_its_position_before_the_wait_for_another(self, tmp_path):
        """Otherwise, it would start at its end after the wait, and skip the events until then."""
        worker = self.worker_without_position(tmp_path)
        new_topic = f"{worker.topic}-new"
        admin.create_topic(new_topic, 1)
        app = worker.application(events=[Counted, Echo])
        app.subscriber("audit", event_type=Echo, topic=new_topic)(lambda event: None)

        with app:
            printed_commands(app)
            assert self.is_absent(worker)
            assert [queue.position_of(worker.group) for queue in _queues(new_topic)] == [0]
