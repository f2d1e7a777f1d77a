"""Messages that are not CloudEvents."""

from urllib.parse import urlsplit

import amqp
import pytest

from tests.broker_suites.foreign_topics import ForeignTopicTests
from tests.support import servers


@pytest.mark.service("rabbitmq")
class TestRabbitMq(ForeignTopicTests):
    over = "rabbitmq"

    def send(self, topic, bodies):
        url = urlsplit(servers.rabbitmq_url())
        account = f"{url.hostname}:{url.port}", url.username, url.password
        with amqp.Connection(*account, confirm_publish=True) as connection:
            channel = connection.channel()
            for body in bodies:
                message = amqp.Message(body, application_headers={self.header: "bill"})
                channel.basic_publish(message, topic, self.key)
