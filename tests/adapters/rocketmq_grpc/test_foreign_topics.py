"""Messages that are not CloudEvents."""

from decimal import Decimal

import pytest

from pragmatic_ddd.errors import EventSerializationError
from tests.broker_suites.foreign_topics import Billed, JavaTopicTests


@pytest.mark.service("rocketmq-grpc")
class TestRocketMqGrpc(JavaTopicTests):
    over = "rocketmq_grpc"

    def test_an_event_for_a_decoders_topic_is_not_stored(self, application, topic):
        app = application(events=[Billed], formats={topic: lambda _: None})
        event = Billed(aggregate_id="a", amount=Decimal(1))
        with (
            app.engine.begin() as connection,
            pytest.raises(EventSerializationError, match="order"),
        ):
            app.outbox.recorder(connection).record("bill", "a", event)
