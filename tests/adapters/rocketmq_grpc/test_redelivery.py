"""The proxy counts every delivery, and redelivers a queue whose invisible time has expired."""

import datetime as dt
import logging
import threading
from contextlib import closing, suppress

import pytest

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd_rocketmq_grpc.receiver import Receiver, ReceivingError
from tests.services.admin import create_consumer_group
from tests.support import servers
from tests.support.shops.rocketmq_grpc import (
    BRIEFLY_INVISIBLE,
    OrderPaid,
    a_connection,
    a_group,
    an_event_manager,
    unique,
)
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq-grpc")

_DEADLINE = dt.timedelta(seconds=60)
_DEFAULT_DELIVERIES = 17


@pytest.fixture
def created_group(topic):
    group = unique("billing")
    name_server = servers.rocketmq_name_server()
    manager = an_event_manager(topic, consumer_group=group, name_server=name_server)
    manager.create_topics([topic], TopicOptions())
    return group


def _publish(events, count):
    for total in range(count):
        events.publish(OrderPaid(aggregate_id="order-1", total=total))


def _stop_during_a_backoff(topic, **settings):
    failed = threading.Event()

    def fail(_):
        failed.set()
        raise LookupError("not yet")

    manager = an_event_manager(topic, reconsume_backoff_base=dt.timedelta(seconds=30), **settings)
    manager.register_subscriber("note", OrderPaid, fail)
    with manager:
        assert failed.wait(_DEADLINE.total_seconds())


def test_a_created_group_keeps_a_message_that_is_released_many_times(events, topic, created_group):
    _publish(events, 1)
    receiver = Receiver(
        connection=a_connection(),
        group=created_group,
        topics=[topic],
        invisible_time=dt.timedelta(seconds=10),
        long_poll=dt.timedelta(seconds=0.5),
    )
    deliveries = [0]

    def receive_and_release():
        (queue,) = receiver.sources(topic).values()
        with suppress(ReceivingError):  # until the proxy has registered the client
            for message in receiver.receive(topic, queue, 1).result().messages:
                deliveries.append(message.delivery_attempt)
                receiver.extend(message, dt.timedelta()).result()
        return deliveries[-1] > _DEFAULT_DELIVERIES

    receiver.start()
    with closing(receiver):
        assert holds(receive_and_release, _DEADLINE), deliveries


@pytest.mark.slow
@pytest.mark.timeout(400)
def test_clean_restarts_skip_no_event(events, topic, created_group, proxy, caplog):
    settings = {"consumer_group": created_group, "endpoints": proxy.server.ports[0].address}
    _publish(events, 2)
    for _ in range(_DEFAULT_DELIVERIES + 1):
        _stop_during_a_backoff(topic, **settings)
    handled = []
    manager = an_event_manager(topic, **settings)
    manager.register_subscriber("note", OrderPaid, lambda event: handled.append(event.total))

    with manager:
        assert holds(lambda: 1 in handled, _DEADLINE)

    assert handled == [0, 1]
    assert "%DLQ%" not in caplog.text


def test_a_low_retry_limit_is_reported(events, topic, proxy, caplog):
    group = a_group()
    create_consumer_group(group, orderly=True, max_retries=0)
    settings = {"consumer_group": group, "endpoints": proxy.server.ports[0].address}
    _publish(events, 1)

    _stop_during_a_backoff(topic, **settings)
    manager = an_event_manager(topic, name_server=servers.rocketmq_name_server(), **settings)
    (finding,) = manager.diagnose([topic])

    at_start, at_release = (
        record for record in caplog.records if f"%DLQ%{group}" in record.getMessage()
    )
    assert (at_start.levelno, at_release.levelno) == (logging.WARNING, logging.ERROR)
    assert finding.severity == "warning"
    assert finding.fix.endswith(f"-g {group} -o true -r 1000000")


def test_a_handler_that_loses_its_lease_is_not_repeated(events, topic, proxy, caplog):
    calls, resume = [], threading.Event()

    def handle(event):
        calls.append(event.total)
        resume.wait(_DEADLINE.total_seconds())

    with TcpGate(("127.0.0.1", proxy.server.ports[0].number)) as gate:
        manager = an_event_manager(
            topic,
            endpoints=f"127.0.0.1:{gate.port}",
            consumer_group=a_group(),
            invisible_time=BRIEFLY_INVISIBLE,
        )
        manager.register_subscriber("note", OrderPaid, handle)
        _publish(events, 3)
        with manager:
            assert holds(lambda: calls == [0], _DEADLINE)
            with gate.shut():
                assert holds(lambda: "expired; it will be redelivered" in caplog.text, _DEADLINE)
                resume.set()
                assert holds(lambda: "not acknowledged" in caplog.text, _DEADLINE)
                assert calls == [0]
            assert holds(lambda: 2 in calls, _DEADLINE)

    assert calls == [0, 1, 2]
    assert "cannot extend the invisible time" in caplog.text
