"""One name server that is silent, or has just restarted, stops nothing while another works."""

import contextlib
import datetime as dt

import pytest

from pragmatic_ddd.application.topic_setup import TopicOptions
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq.pull import source
from pragmatic_ddd_rocketmq_remoting import client as client_module
from pragmatic_ddd_rocketmq_remoting.client import RemotingError, UnknownTopicError
from pragmatic_ddd_rocketmq_remoting.protocol import decode_json
from pragmatic_ddd_rocketmq_remoting.topic_setup import create_topics
from tests.adapters.rocketmq.pull.group import Group, Handler, eventually
from tests.adapters.rocketmq.scripted import ScriptedServer, route
from tests.services import remoting
from tests.services.rocketmq import name_server_port
from tests.support import servers
from tests.support.shops.rocketmq import a_config, an_event_manager, unique

_UNKNOWN_TOPIC = {"code": 17}
_NOT_ROCKETMQ = b"HTTP/1.1 400"  # fails as silence does, but without the wait


@pytest.fixture
def server():
    with contextlib.ExitStack() as stack:
        yield lambda *respond, **options: stack.enter_context(
            contextlib.closing(ScriptedServer(*respond, **options))
        )


def _client(*name_servers):
    addresses = ";".join(server.address for server in name_servers)
    return remoting_client(
        a_config(name_server=addresses, send_msg_timeout=dt.timedelta(seconds=60))
    )


def test_a_failed_name_server_is_not_asked_again_while_another_responds(server, monkeypatch):
    monkeypatch.setattr(client_module, "_SUSPENSION_SECONDS", 600)
    found = route({"a": server()})
    failing = server(lambda *_: _NOT_ROCKETMQ)
    working = server(lambda fields, _: found if fields["topic"] == "shop" else _UNKNOWN_TOPIC)
    client = _client(failing, working)

    for _ in range(3):
        assert client.route("shop").masters
        with pytest.raises(UnknownTopicError):
            client.route("missing")

    assert len(failing.requests) == 1


def test_a_failed_name_server_is_asked_at_once_if_the_others_fail_too(server):
    found = route({"a": server()})
    first, second = server(lambda *_: _NOT_ROCKETMQ), server(lambda *_: found)
    client = _client(first, second)
    client.route("shop")

    second.respond = lambda *_: _NOT_ROCKETMQ
    with pytest.raises(RemotingError, match=f"{second.address}.*{first.address}"):
        client.route("shop")
    first.respond = lambda *_: found

    assert client.route("shop").masters


def test_a_master_is_down_only_if_no_name_server_knows_it(server):
    brokers = {"a": server(), "b": server()}
    first = server(lambda *_: route(brokers, without_master=["a", "b"]))
    second = server(lambda *_: route(brokers, without_master=["b"]))
    third = server(lambda *_: _UNKNOWN_TOPIC)

    assert _client(first, second, third).route("shop").down == ["b"]


def _real_route(topic):
    code = remoting.RequestCode.GET_ROUTEINFO_BY_TOPIC
    try:
        body = remoting.request(name_server_port(), code, {"topic": topic}).body
    except remoting.RemotingError:
        return _UNKNOWN_TOPIC
    return {"code": 0, "body": decode_json(body)}


@pytest.mark.service("rocketmq")
@pytest.mark.parametrize("missing", ["master", "broker"])
def test_a_restarted_name_server_does_not_stop_a_consumer(server, monkeypatch, missing):
    monkeypatch.setattr(source, "_ROUTE_SECONDS", 0.1)
    monkeypatch.setattr(source, "_ROUTE_RETRY_SECONDS", 0.1)
    restarted = server(lambda fields, _: _real_route(fields["topic"]))
    partial = route({"broker-a": server()}, without_master=["broker-a"])
    if missing == "broker":
        partial = route({"broker-b": server()})
    handler = Handler()

    with Group() as group:
        addresses = f"{restarted.address};{servers.rocketmq_name_server()}"
        member = group.join(handler, name_server=addresses)
        restarted.respond = lambda *_: partial
        lookups = len(restarted.requests)
        assert eventually(lambda: len(restarted.requests) > lookups + 16)
        group.publish([0])

        assert eventually(lambda: handler.handled == [0])
        assert member.check_health().is_ready


@pytest.mark.service("rocketmq")
def test_a_consumer_starts_with_one_request_to_a_failing_name_server(server, monkeypatch):
    monkeypatch.setattr(client_module, "_SUSPENSION_SECONDS", 600)
    failing = server(lambda *_: _NOT_ROCKETMQ)

    with Group() as group:
        group.join(Handler(), name_server=f"{failing.address};{servers.rocketmq_name_server()}")

        assert len(failing.requests) == 1


@pytest.mark.service("rocketmq")
def test_the_commands_use_the_name_servers_that_respond(server, caplog):
    dead = server(listens=False)
    topic = unique("events")
    addresses = f"{dead.address};{servers.rocketmq_name_server()}"
    manager = an_event_manager(topic, consumer_group=unique("billing"), name_server=addresses)

    first = manager.create_topics([topic], TopicOptions(queues=1))
    second = manager.create_topics([topic], TopicOptions(queues=1))

    assert {result.status for result in first} == {"created"}
    assert {result.status for result in second} == {"exists"}
    assert f"cannot reach RocketMQ at {dead.address}" in caplog.text
    assert eventually(
        lambda: {finding.check for finding in manager.diagnose([topic])} == {"broker"}
    )
    assert {finding.severity for finding in manager.diagnose([topic])} == {"warning"}


def _two_brokers(server, topics):
    """Return two brokers that have these topics, and a name server's list of them."""
    queues = {"readQueueNums": 2, "writeQueueNums": 2, "perm": 6}
    tables = {"topicConfigTable": dict.fromkeys(topics, queues), "subscriptionGroupTable": {}}
    brokers = {name: server(lambda *_: {"code": 0, "body": tables}) for name in "ab"}
    listed = {
        name: {"cluster": "shop", "brokerAddrs": {"0": broker.address}}
        for name, broker in brokers.items()
    }
    return brokers, {"code": 0, "body": {"brokerAddrTable": listed}}


def test_no_topic_is_pinned_while_a_name_server_would_miss_the_pin(server):
    brokers, cluster = _two_brokers(server, [])
    working = server(lambda *_: cluster)
    dead = server(listens=False)
    options = TopicOptions(broker_names=("a", "b"))

    (result,) = create_topics(
        _client(dead, working), {"shop": "FIFO"}, None, options, uses_proxy=False
    )

    assert result.status == "failed"
    assert f"name server {dead.address} is unreachable" in result.detail
    assert not any("value" in fields for fields in working.requests)
    assert not any("topic" in fields for broker in brokers.values() for fields in broker.requests)


def test_a_pinned_topic_exists_despite_a_dead_and_a_restarted_name_server(server):
    brokers, cluster = _two_brokers(server, ["shop"])
    stored = cluster | {"extFields": {"value": "a:2;b:2"}}
    pinned = route(brokers, orderTopicConf="a:2;b:2")
    working = server(lambda fields, _: pinned if "topic" in fields else stored)
    restarted = server(lambda fields, _: _UNKNOWN_TOPIC if "topic" in fields else stored)
    client = _client(server(listens=False), restarted, working)

    (result,) = create_topics(client, {"shop": "FIFO"}, None, TopicOptions(), uses_proxy=False)

    assert result.status == "exists"
