"""``diagnose`` and ``check_health``."""

import datetime as dt
import socket

import pytest

from tests.services.admin import create_consumer_group, create_topic
from tests.support import servers
from tests.support.shops.rocketmq_grpc import OrderPaid, a_group, an_event_manager, unique
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq-grpc")

_DELAY = dt.timedelta(seconds=5)
_DEADLINE = dt.timedelta(seconds=60)


def test_a_healthy_set_up_has_no_findings(topic):
    settings = {"consumer_group": a_group(), "delay": _DELAY}

    for name_server in (None, servers.rocketmq_name_server()):
        assert an_event_manager(topic, name_server=name_server, **settings).diagnose([topic]) == []


def test_missing_topics_and_wrong_types_are_found_through_the_proxy_alone(caplog):
    normal, group = unique("normal"), a_group(with_topics=False)
    create_topic(normal, 3)
    manager = an_event_manager(normal, consumer_group=group, delay=_DELAY)

    findings = manager.diagnose([normal])

    assert {(finding.check, finding.severity) for finding in findings} == {("topics", "error")}
    assert [finding.fix.partition(" -t ")[2] for finding in findings] == [
        f"{normal} -r 3 -w 3 -a +message.type=FIFO",
        f"{group}-dead-letter -r 8 -w 8 -a +message.type=FIFO",
        f"{group}-delay -r 8 -w 8 -a +message.type=DELAY",
    ]
    assert not caplog.records


def test_a_missing_or_unordered_group_is_found_through_the_name_server(topic):
    group = unique("billing")
    settings = {"consumer_group": group, "name_server": servers.rocketmq_name_server()}
    manager = an_event_manager(topic, **settings)

    for _ in range(2):  # the first look must not create it
        assert f"group {group} does not exist" in manager.diagnose([topic])[-1].problem
    create_consumer_group(group, orderly=False)

    finding = manager.diagnose([topic])[-1]
    assert "is not orderly" in finding.problem
    assert finding.fix.endswith(f"-g {group} -o true -r 1000000")


def test_a_silent_proxy_is_reported_once():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        endpoints = f"127.0.0.1:{silent.getsockname()[1]}"
        timeout = dt.timedelta(seconds=0.2)
        manager = an_event_manager("one", endpoints=endpoints, send_timeout=timeout)

        (finding,) = manager.diagnose(["one", "two"])

    assert finding.check == "broker"
    assert "rocketmq-grpc.endpoints" in finding.fix


def test_a_consumer_is_live_but_not_ready_during_an_outage(topic, proxy):
    with TcpGate(("127.0.0.1", proxy.server.ports[0].number)) as gate:
        endpoints = f"127.0.0.1:{gate.port}"
        manager = an_event_manager(topic, endpoints=endpoints, consumer_group=a_group())
        manager.register_subscriber("show", OrderPaid, print)
        assert not manager.check_health().is_live
        with manager:
            assert holds(lambda: manager.check_health().is_ready, _DEADLINE)
            with gate.shut():
                assert holds(lambda: not manager.check_health().is_ready, _DEADLINE)
                assert manager.check_health().is_live
            assert holds(lambda: manager.check_health().is_ready, _DEADLINE)

    assert not manager.check_health().is_live


def test_lag_counts_the_unacknowledged_events(events, topic):
    settings = {"consumer_group": a_group(), "name_server": servers.rocketmq_name_server()}
    manager = an_event_manager(topic, **settings)
    manager.register_subscriber("show", OrderPaid, lambda event: 1 / event.total)
    observer = an_event_manager(topic, **settings)
    for total in (1, 0, 2):
        events.publish(OrderPaid(aggregate_id="order-1", total=total))

    with manager:
        assert holds(
            lambda: [lag.messages for lag in observer.consumer_lag([topic])] == [2], _DEADLINE
        )

    assert an_event_manager(topic, **settings | {"name_server": None}).consumer_lag([topic]) == []
