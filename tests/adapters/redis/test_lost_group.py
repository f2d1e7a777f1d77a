"""A group that was deleted, and entries that were trimmed unread."""

import time

import pytest

from pragmatic_ddd_redis import RedisConfig
from pragmatic_ddd_redis.positions import RedisPositions
from tests.broker_suites.lost_positions import ExpiryTests, a_message, printed_commands
from tests.support import servers
from tests.support.shops.redis import a_client, an_event_manager, forget, major_version, unique

pytestmark = pytest.mark.service("redis")


def test_the_backlog_includes_an_entry_until_it_is_acknowledged():
    topic = unique("backlog")
    positions = RedisPositions(RedisConfig(url=servers.redis_url(), consumer_group="shop"))
    with a_client() as client:
        client.xadd(topic, {"number": 1}, id="0-5")
        without_group = positions.backlog(topic)
        client.xgroup_create(topic, "shop", "0")
        client.xreadgroup("shop", "worker", {topic: ">"})
        pending = positions.backlog(topic)
        client.xack(topic, "shop", "0-5")
        acknowledged = positions.backlog(topic)
        forget(client, topic)

    assert without_group == {topic: range(6)}  # a new group starts at the oldest entry
    assert (pending, acknowledged) == ({topic: range(5, 6)}, {})


class TestRedis(ExpiryTests):
    over = "redis"
    settings_without_wait = {"redis.new-group-starts-at": "newest"}  # noqa: RUF012

    def counts_deleted_messages(self):
        with a_client() as client:
            return major_version(client) >= 7

    def create_topic(self, worker):
        """The first entry creates it."""

    def publish(self, worker, number, *, days_ago):
        draft = f"{worker.topic}-draft"
        with an_event_manager(draft) as manager, a_client() as client:
            manager.publish_stored(a_message(number))
            ((_, fields),) = client.xrange(draft)
            client.delete(draft)
            milliseconds = int((time.time() - days_ago * 86400) * 1000)
            client.xadd(worker.topic, fields, id=f"{milliseconds}-{number}")

    def forget_position(self, worker):
        with a_client() as client:
            assert client.xgroup_destroy(worker.topic, worker.group)

    def is_absent(self, worker):
        with a_client() as client:
            return not client.xinfo_groups(worker.topic)

    def run(self, command):
        assert command[0] == "redis-cli"
        with a_client() as client:
            client.execute_command(*command[1:])

    def delete_messages(self, worker, count):
        with a_client() as client:
            ((last_id, _),) = client.xrevrange(worker.topic, count=1)
            added = int(last_id.partition(b"-")[2])  # each id ends with its event's number
            client.xtrim(worker.topic, maxlen=added - count, approximate=False)

    def test_a_group_that_is_deleted_while_it_runs_is_not_created_again(self, tmp_path):
        worker = self.worker_that_has_read(tmp_path, 30, 10)
        worker.age_deliveries(purged=1)

        with worker.application() as app:
            self.publish(worker, 3, days_ago=1)
            worker.wait_for(3)
            self.forget_position(worker)
            resume, _ = printed_commands(app)
            self.publish(worker, 4, days_ago=0)
            assert self.is_absent(worker)
            self.run(resume)
            worker.wait_for(3, 4)
