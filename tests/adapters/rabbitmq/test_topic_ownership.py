"""What ``doctor`` and ``topics create`` say about the topics of another service."""

import pytest

from pragmatic_ddd_rabbitmq import diagnosis
from tests.broker_suites.topic_ownership import TopicOwnershipTests


@pytest.mark.service("rabbitmq")
class TestRabbitMq(TopicOwnershipTests):
    over = "rabbitmq"
    modules = (diagnosis,)

    @pytest.fixture(autouse=True, params=["declare", "check"])
    def topology(self, request, space):
        self.space = space
        self.settings = {"rabbitmq.topology": request.param}

    def faulty_topics(self, prefix):
        topic = self.space.also_exchange(f"{prefix}-events")
        if self.settings["rabbitmq.topology"] == "declare":  # otherwise, it is missing
            self.space.client.exchange(topic, "fanout")
        return {topic: False}
