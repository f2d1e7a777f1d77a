"""Messages that are not CloudEvents."""

import pytest
import redis

from pragmatic_ddd.errors import ConfigurationError
from tests.broker_suites.foreign_topics import Billed, ForeignTopicTests
from tests.support import servers


@pytest.mark.service("redis")
class TestRedis(ForeignTopicTests):
    over = "redis"
    key = ""

    def send(self, topic, bodies):
        with redis.Redis.from_url(servers.redis_url()) as client:
            for body in bodies:
                client.xadd(topic, {"data": body, self.header: "bill"})

    def test_partitions_are_rejected_because_the_stream_would_not_be_read(self, application, topic):
        with pytest.raises(ConfigurationError, match="partitions = 1, got 2"):
            application({"redis.partitions": 2}, events=[Billed], formats={topic: lambda _: None})
