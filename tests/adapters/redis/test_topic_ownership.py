"""What ``doctor`` and ``topics create`` say about the topics of another service."""

import pytest

from pragmatic_ddd_redis import diagnosis
from tests.broker_suites.topic_ownership import TopicOwnershipTests
from tests.support.shops.redis import a_client


@pytest.mark.service("redis")
class TestRedis(TopicOwnershipTests):
    over = "redis"
    modules = (diagnosis,)

    def faulty_topics(self, prefix):
        with a_client() as client:
            client.set(f"{prefix}-text:0", "text", ex=600)
            client.xadd(f"{prefix}-unpartitioned", {"data": "{}"})
            client.expire(f"{prefix}-unpartitioned", 600)
        return {f"{prefix}-text": False, f"{prefix}-unpartitioned": True}
