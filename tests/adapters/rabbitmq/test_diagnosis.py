"""The doctor's checks of RabbitMQ."""

from urllib.parse import urlsplit

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports.consumer import ConsumerLag
from pragmatic_ddd_rabbitmq import TopologyMode
from tests.adapters.rabbitmq.test_dead_letter_queue import a_consumer
from tests.adapters.rabbitmq.test_redeliveries import fill_queue
from tests.support.shops.rabbitmq import an_event_manager
from tests.support.tcp_gate import TcpGate

pytestmark = pytest.mark.service("rabbitmq")


def findings(space, **changes):
    settings = {"url": space.client.url, "consumer_group": space.group} | changes
    return an_event_manager(space.exchange, **settings).diagnose([space.exchange])


def test_missing_objects_matter_only_if_they_are_not_declared(space):
    assert findings(space) == []
    assert [finding.problem for finding in findings(space, topology=TopologyMode.CHECK)] == [
        f"exchange {space.exchange} does not exist",
        f"exchange {space.group} does not exist",
        f"exchange {space.group}-dead-letter does not exist",
        f"queue {space.group}-dead-letter does not exist",
        f"queue {space.group} does not exist",
    ]

    with a_consumer(space, print):
        assert [findings(space, topology=mode) for mode in TopologyMode] == [[], [], []]


def test_objects_that_differ_are_findings(space):
    space.client.exchange(space.exchange, "fanout")
    space.queue(f"{space.group}-1")
    letters = f"{space.group}-dead-letter"
    space.queue(
        space.group, queue_type="classic", overflow="reject-publish", dead_letter_exchange=letters
    )

    exchange, unused, queue = findings(space, durability="classic")
    *_, unordered = findings(space, durability="classic", topology=TopologyMode.TRUST)

    assert "cannot be declared" in exchange.problem
    assert "not consumed with rabbitmq.queues = 1" in unused.problem
    assert "exists with other arguments" in queue.problem
    assert "does not keep events in order" in unordered.problem


def test_the_lag_is_the_number_of_undelivered_events(space):
    events = an_event_manager(space.exchange, consumer_group=space.group)
    assert events.consumer_lag([space.exchange]) == []
    assert not space.client.has_queue(space.group)

    fill_queue(space, *"abc")

    assert events.consumer_lag([space.exchange]) == [ConsumerLag(topic=space.group, messages=3)]
    assert an_event_manager(space.exchange).consumer_lag([space.exchange]) == []


def test_the_lag_of_an_unreachable_broker_is_an_error_without_the_password(space):
    server = urlsplit(space.client.url)
    with TcpGate((server.hostname, server.port)) as gate, gate.shut():
        url = f"amqp://guest:top-secret@127.0.0.1:{gate.port}/"
        events = an_event_manager(space.exchange, url=url, consumer_group=space.group)
        with pytest.raises(InfrastructureError, match="cannot read the lag") as caught:
            events.consumer_lag([space.exchange])

    assert "top-secret" not in str(caught.value)


@pytest.mark.slow  # RabbitMQ delays a rejection by 3 s
def test_a_wrong_password_is_a_finding(space):
    (finding,) = findings(space, url=space.client.url.replace(":guest@", ":wrong-secret@"))

    assert finding.check == "broker"
    assert "wrong-secret" not in repr(finding)
