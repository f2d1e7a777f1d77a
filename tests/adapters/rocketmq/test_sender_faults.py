"""The built-in sender with servers that fail in chosen ways."""

import contextlib
import datetime as dt
import json
import socket
import threading
import time

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    EventRejectedError,
    EventUnconfirmedError,
    PartitionUnavailableError,
)
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_rocketmq import sender, sender_routes
from pragmatic_ddd_rocketmq.batches import offset_or_error
from pragmatic_ddd_rocketmq.errors import SendError
from pragmatic_ddd_rocketmq.topology import java_hash_code, jump_consistent_hash, queue_of
from pragmatic_ddd_rocketmq_remoting.connection import Connection
from pragmatic_ddd_rocketmq_remoting.protocol import MAX_FRAME_BYTES
from pragmatic_ddd_rocketmq_remoting.routes import parse_route
from tests.adapters.rocketmq.scripted import STORED, ScriptedServer, framed, route
from tests.support.shops.rocketmq import a_stored_event, an_event_manager
from tests.support.waiting import holds

_DEADLINE = dt.timedelta(seconds=60)
_SHORT = dt.timedelta(milliseconds=100)
_FUZZING = settings(max_examples=60, deadline=None, suppress_health_check=[HealthCheck.too_slow])
_UNKNOWN_TOPIC = {"code": 17}
_IN_QUEUE = {
    jump_consistent_hash(java_hash_code(str(number)), 4): str(number) for number in range(50)
}
_ON_A, _ON_B = _IN_QUEUE[0], _IN_QUEUE[3]


@pytest.fixture
def stack():
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def server(stack):
    def server(*respond, listens=True):
        return stack.enter_context(contextlib.closing(ScriptedServer(*respond, listens=listens)))

    return server


@pytest.fixture
def connect(stack):
    def connect(*name_servers, timeout=_DEADLINE, **changes):
        addresses = ";".join(server.address for server in name_servers)
        manager = an_event_manager(
            "shop", name_server=addresses, send_msg_timeout=timeout, **changes
        )
        return stack.enter_context(manager)

    return connect


@pytest.fixture
def broker(server):
    return server()


@pytest.fixture
def names(server, broker):
    return server(lambda *_: route({"a": broker}))


def _results(manager, *aggregates):
    runs = [[_event(aggregate_id)] for aggregate_id in aggregates]
    return [result for (result,) in manager.publish_runs(runs)]


def _kinds(manager, *aggregates):
    return list(map(type, _results(manager, *aggregates)))


def _event(aggregate="order-1", **changes):
    return a_stored_event(aggregate_id=aggregate, **changes)


def _type_conflict(topic_type):
    """Return a rejection in the words of proxies before 5.1.4; ``test_proxy`` has a current one."""
    remark = f"TopicMessageType validate failed, topic type is {topic_type}, message type is FIFO"
    return {"code": 13, "remark": remark}


def _refresh(manager):
    """Look the route up now, and wait for the result."""
    routes = manager._producer._session.routes
    routes._topics["shop"].lookup.result(60)
    routes._refreshed("shop", 0).lookup.result(60)


@pytest.mark.parametrize(
    ("response", "kind", "text"),
    [
        ({"code": 10}, EventUnconfirmedError, "FLUSH_DISK_TIMEOUT"),
        ({"code": 11}, EventUnconfirmedError, "SLAVE_NOT_AVAILABLE"),
        ({"code": 12}, EventUnconfirmedError, "FLUSH_SLAVE_TIMEOUT"),
        ({"code": 2, "remark": "flow control"}, BrokerUnavailableError, "flow control"),
        ({"code": 1, "remark": "[PC_SYNCHRONIZED]broker busy"}, BrokerUnavailableError, "busy"),
        ({"code": 1, "remark": "in-sync replicas not enough"}, BrokerUnavailableError, "replicas"),
        ({"code": 14, "remark": "disk is full"}, BrokerUnavailableError, "disk is full"),
        ({"code": 16}, EventUnconfirmedError, "rocketmq.access-key"),
        ({"code": 1, "remark": "AclException"}, EventUnconfirmedError, "rocketmq.access-key"),
        ({"code": 17}, PartitionUnavailableError, "create the topic"),
        ({"code": 13, "remark": "too long"}, EventRejectedError, "code 13: too long"),
        (_type_conflict("UNSPECIFIED"), PartitionUnavailableError, "create the topic"),
        (_type_conflict("TRANSACTION"), PartitionUnavailableError, "needs FIFO or NORMAL"),
        ({"code": 999}, EventUnconfirmedError, "code 999"),
        ({"extFields": {}}, EventUnconfirmedError, "no valid queueOffset"),
        ({"opaque": -1}, EventUnconfirmedError, "matches no request"),
        ({"flag": 0}, EventUnconfirmedError, "matches no request"),
        ((MAX_FRAME_BYTES + 1).to_bytes(4), EventUnconfirmedError, "not a name server or broker"),
    ],
)
def test_only_send_ok_is_a_confirmation(connect, names, broker, *, response, kind, text):
    broker.respond = lambda *_: STORED | response if isinstance(response, dict) else response
    manager, run = connect(names), [_event(), _event()]

    with pytest.raises(kind, match=text) as caught:
        manager.publish_stored(run[0])
    assert len(broker.requests) == 1
    ((error,),) = manager.publish_runs([run])

    assert (type(caught.value), type(error), error.event_id) == (kind, kind, run[0].message_id)
    broker.respond = lambda *_: STORED
    manager.publish_stored(run[0])


@pytest.mark.parametrize(("code", "kind"), [(13, EventRejectedError), (1, EventUnconfirmedError)])
def test_a_rejected_batch_fails_only_the_offending_message(connect, names, broker, code, kind):
    broker.respond = lambda _, body: {"code": code} if b"poison" in body else STORED
    manager, poison = connect(names), _event(payload=b"poison")
    runs = [[_event(), poison], [_event(), _event()], [poison, _event()]]  # all for one queue

    results = manager.publish_runs(runs)

    assert [list(map(type, run_results)) for run_results in results] == [
        [Receipt],
        [Receipt],
        [kind],
    ]
    assert results[2][0].event_id == poison.message_id
    assert [request.get("batch") for request in broker.requests] == ["true", None, None, None]


def test_a_topic_type_is_learned_from_one_rejection(connect, names, broker):
    broker.respond = lambda fields, _: STORED if "batch" in fields else _type_conflict("NORMAL")
    manager = connect(names)

    for _ in range(2):
        manager.publish_stored(_event())

    assert [request.get("batch") for request in broker.requests] == [None, "true", "true"]


def test_senders_use_different_request_ids_because_old_proxies_mix_them(connect, names, broker):
    for _ in range(2):
        connect(names).publish_stored(_event())

    assert len(set(broker.request_ids)) == 2


def test_responses_may_arrive_in_any_order(connect, names, broker):
    def respond(*_):
        if len(broker.requests) < 2:
            return None
        responses = [
            {"opaque": broker.request_ids[1], "code": 0, "extFields": {"queueOffset": "7"}},
            {"opaque": broker.request_ids[0], "code": 13},
        ]
        return b"".join(framed({"flag": 1, **response}) for response in responses)

    broker.respond = respond
    first, second = _results(connect(names), _IN_QUEUE[0], _IN_QUEUE[1])

    assert isinstance(first, EventRejectedError)
    assert "at offset 7" in second.text


def test_a_connection_is_reused_until_the_broker_closes_it(connect, names, broker):
    manager = connect(names)
    for _ in range(3):
        manager.publish_stored(_event())
    assert len(broker.connections) == 1

    broker.drop_connections()
    (((idle, _),),) = manager._producer._session.pool._idle.values()
    assert holds(lambda: not idle.is_reusable(), _DEADLINE)

    manager.publish_stored(_event())


def test_a_stopped_broker_is_an_outage(connect, server):
    stopped = server(listens=False)

    assert _kinds(connect(server(lambda *_: route({"a": stopped}))), "a") == [
        BrokerUnavailableError
    ]


def test_the_only_master_being_down_is_an_outage_until_a_replica_is_promoted(
    connect, names, broker, monkeypatch
):
    monkeypatch.setattr(sender_routes, "_MIN_INTERVAL_SECONDS", 0)
    monkeypatch.setattr(sender_routes, "_SHORT_WAIT_SECONDS", 60)
    names.respond = lambda *_: route({"a": broker}, without_master=["a"])
    manager = connect(names)

    (error,) = _results(manager, "order-1")

    assert type(error) is BrokerUnavailableError
    assert "pin" not in str(error)
    manager._producer._session.routes._topics["shop"].lookup.result(60)
    names.respond = lambda *_: route({"a": broker})
    assert _kinds(manager, "order-1") == [Receipt]


def test_one_of_two_masters_being_down_is_a_partial_outage(connect, server):
    brokers = {"a": server(), "b": server()}
    manager = connect(server(lambda *_: route(brokers, without_master=["a"])))

    error, receipt = _results(manager, _ON_A, _ON_B)

    assert (type(error), type(receipt)) == (PartitionUnavailableError, Receipt)
    assert "pin" not in str(error)


@pytest.mark.parametrize("missing", ["master", "broker"])
def test_a_restarted_name_server_does_not_stop_a_healthy_broker(connect, server, missing):
    brokers = {"a": server(), "b": server()}
    restarted, other = (server(lambda *_: route(brokers)) for _ in range(2))
    manager = connect(restarted, other)
    assert _kinds(manager, _ON_A, _ON_B) == [Receipt] * 2

    if missing == "master":
        restarted.respond = lambda *_: route(brokers, without_master=["a"])
    else:
        restarted.respond = lambda *_: route({"b": brokers["b"]})
    _refresh(manager)

    assert _kinds(manager, _ON_A, _ON_B) == [Receipt] * 2


def test_a_broker_that_does_not_respond_leaves_time_for_the_other(connect, server):
    a, b = server(lambda *_: None), server()
    manager = connect(server(lambda *_: route({"a": a, "b": b})), timeout=_SHORT)
    expected = [PartitionUnavailableError, Receipt]

    def waits_for_a():
        before = len(a.requests)
        return _kinds(manager, _ON_A, _ON_B) == expected and len(a.requests) > before

    assert holds(waits_for_a, _DEADLINE)


def test_a_stalled_broker_gets_one_probe_for_which_no_call_waits(connect, server, monkeypatch):
    monkeypatch.setattr(sender, "_STALL_SECONDS", 0)
    monkeypatch.setattr(sender, "_PROBE_WAIT_SECONDS", 0)
    a, b, may_respond = server(lambda *_: {"code": 12}), server(), threading.Event()
    manager = connect(server(lambda *_: route({"a": a, "b": b})))
    on_a = [_event(_ON_A), _event(_ON_A)]
    expected = [PartitionUnavailableError, Receipt]
    assert _kinds(manager, _ON_A, _ON_B) == expected

    a.respond = lambda *_: may_respond.wait(60) and STORED
    for _ in range(3):
        results = manager.publish_runs([on_a, [_event(_ON_B)]])
        assert [type(result) for (result,) in results] == expected
    may_respond.set()

    assert holds(lambda: not manager._producer._session.in_flight, _DEADLINE)
    assert [request.get("batch") for request in a.requests] == [None, None]
    assert list(map(type, manager.publish_runs([on_a])[0])) == [Receipt] * 2


def test_a_stalled_broker_gets_every_message_if_there_is_no_other(
    connect, names, broker, monkeypatch
):
    monkeypatch.setattr(sender, "_STALL_SECONDS", 0)
    manager, broker.respond = connect(names), lambda *_: {"code": 12}
    assert _kinds(manager, "a") == [EventUnconfirmedError]

    for response, kind in [({"code": 13}, EventRejectedError), (STORED, Receipt)] * 2:
        broker.respond = lambda *_, response=response: response
        assert _kinds(manager, "a", "b") == [kind] * 2


def test_a_broker_that_is_busy_again_and_again_never_suspends_the_other(
    connect, server, monkeypatch
):
    monkeypatch.setattr(sender, "_STALL_SECONDS", 60)
    a, b = server(), server()
    manager = connect(server(lambda *_: route({"a": a, "b": b})))

    for response, kind in [({"code": 2}, PartitionUnavailableError), (STORED, Receipt)] * 2:
        a.respond = lambda *_, response=response: response
        assert _kinds(manager, _ON_A) == [kind]


def test_a_denied_message_does_not_hide_the_outage_of_another_broker(connect, server, monkeypatch):
    monkeypatch.setattr(sender, "_STALL_SECONDS", 60)
    a = server(lambda *_: {"code": 12})
    b = server(lambda fields, _: {"code": 16} if fields["queueId"] == "0" else STORED)
    manager = connect(server(lambda *_: route({"a": a, "b": b})))
    assert _kinds(manager, _IN_QUEUE[2], _IN_QUEUE[3])[1] is Receipt

    assert _kinds(manager, _ON_A) == [PartitionUnavailableError]


@pytest.mark.parametrize("pin", [{}, {"orderTopicConf": "a:2;b:2"}], ids=["unpinned", "pinned"])
def test_aggregates_keep_their_queues_when_a_broker_leaves_the_route(connect, server, pin, caplog):
    brokers = {"a": server(), "b": server()}
    manager = connect(server(lambda *_: route(brokers.copy(), **pin)))
    aggregates = [_IN_QUEUE[queue] for queue in range(4)]
    assert _kinds(manager, *aggregates) == [Receipt] * 4

    a = brokers.pop("a")
    _refresh(manager)
    assert _kinds(manager, *aggregates) == [PartitionUnavailableError] * 2 + [Receipt] * 2
    assert [request["queueId"] for request in brokers["b"].requests] == ["0", "1"] * 2

    brokers["a"] = a
    _refresh(manager)
    assert _kinds(manager, *aggregates) == [Receipt] * 4
    assert caplog.text.count("is not pinned") == (0 if pin else 1)


def test_a_topic_is_not_created_elsewhere_while_its_broker_is_down(connect, server, names):
    manager, other = connect(names), server()
    manager.publish_stored(_event())

    names.respond = lambda fields, _: (
        route({"b": other}) if fields["topic"] == "TBW102" else _UNKNOWN_TOPIC
    )
    _refresh(manager)
    manager.publish_stored(_event())

    assert not other.requests


def test_a_topic_keeps_its_queues_if_its_broker_returns_during_a_lookup(connect, names, broker):
    def after_registration(*_):
        return route({"a": broker}, queue_count=8)

    def before_registration(*_):
        names.respond = after_registration
        return _UNKNOWN_TOPIC

    manager = connect(names)
    names.respond = before_registration
    aggregates = [f"order-{number}" for number in range(10)]
    for aggregate in aggregates:
        manager.publish_stored(_event(aggregate))

    expected = [jump_consistent_hash(java_hash_code(aggregate), 8) for aggregate in aggregates]
    assert [int(request["queueId"]) for request in broker.requests] == expected


def test_the_queues_of_the_template_are_not_used_again_after_a_failed_send(
    connect, names, broker, monkeypatch
):
    monkeypatch.setattr(sender_routes, "_MIN_INTERVAL_SECONDS", 60)
    monkeypatch.setattr(sender_routes, "_SHORT_WAIT_SECONDS", 0)
    eight_queues = route({"a": broker}, queue_count=8)
    manager = connect(names)
    # A proxy lists the template, but does not create topics.
    names.respond = lambda fields, _: (
        eight_queues if fields["topic"] == "TBW102" else _UNKNOWN_TOPIC
    )
    broker.respond = lambda *_: _UNKNOWN_TOPIC
    assert "create the topic" in str(_results(manager, "order-0"))

    names.respond = lambda *_: eight_queues
    broker.respond = lambda *_: STORED
    broker.requests.clear()
    aggregates = [f"order-{number}" for number in range(10)]
    for aggregate in aggregates:
        manager.publish_stored(_event(aggregate))

    expected = [jump_consistent_hash(java_hash_code(aggregate), 8) for aggregate in aggregates]
    assert [int(request["queueId"]) for request in broker.requests] == expected


def test_a_topic_that_a_send_created_keeps_the_queues_of_a_broker_that_stops(
    connect, server, names, broker, monkeypatch
):
    monkeypatch.setattr(sender_routes, "_MIN_INTERVAL_SECONDS", 0)
    other = server()
    on_both = route({"a": broker, "b": other})
    manager = connect(names)
    names.respond = lambda fields, _: on_both if fields["topic"] == "TBW102" else _UNKNOWN_TOPIC
    assert _kinds(manager, _ON_A, _ON_B) == [Receipt, Receipt]

    names.respond = lambda *_: on_both
    broker.close()
    assert _kinds(manager, _ON_A) != [Receipt]
    manager._producer._session.routes._topics["shop"].lookup.result(60)
    names.respond = lambda *_: route({"b": other})

    assert _kinds(manager, _ON_A) == [PartitionUnavailableError]
    assert len(other.requests) == 1


def test_a_missing_topic_waits_until_it_is_created(connect, names, broker):
    names.respond = lambda *_: _UNKNOWN_TOPIC
    manager = connect(names)
    with pytest.raises(PartitionUnavailableError, match="create the topic"):
        manager.publish_stored(_event())

    names.respond = lambda *_: route({"a": broker})
    manager.publish_stored(_event())


def test_a_route_that_was_not_used_for_long_is_refreshed(connect, server, names, monkeypatch):
    manager, moved = connect(names), server()
    manager.publish_stored(_event())
    monkeypatch.setattr(sender_routes, "REFRESH_SECONDS", 0)
    monkeypatch.setattr(sender_routes, "_SHORT_WAIT_SECONDS", 60)
    names.respond = lambda *_: route({"a": moved})
    manager._producer._session.routes._topics["shop"].lookup.result(60)

    manager.publish_stored(_event())

    assert len(moved.requests) == 1


def test_name_servers_fail_over_and_a_known_route_outlives_them(connect, server, names):
    stopped = server(listens=False)
    manager = connect(stopped, server(lambda *_: b"HTTP/1.1 400"), names)
    manager.publish_stored(_event())

    names.respond = lambda *_: {"code": 1}
    _refresh(manager)

    manager.publish_stored(_event())
    with pytest.raises(BrokerUnavailableError, match=r"rocketmq\.name-server") as caught:
        connect(stopped).publish_stored(_event())
    assert type(caught.value) is BrokerUnavailableError


@pytest.mark.parametrize("hanging", ["names", "broker"])
def test_name_resolution_that_hangs_does_not_hold_up_a_send(
    connect, names, broker, monkeypatch, hanging
):
    resolve, may_return, has_returned = socket.getaddrinfo, threading.Event(), threading.Event()
    address = {"names": names, "broker": broker}[hanging].address

    def getaddrinfo(host, port, *arguments):
        if f"{host}:{port}" == address:
            may_return.wait(60)
            has_returned.set()
        return resolve(host, port, *arguments)

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)

    assert _kinds(connect(names, timeout=_SHORT), "a") == [BrokerUnavailableError]
    assert not has_returned.is_set()
    may_return.set()


def test_requests_carry_the_namespace(connect, names, broker):
    connect(names, namespace="tenant").publish_stored(_event())

    assert [(request["ns"], request["nsd"]) for request in (*names.requests, *broker.requests)] == [
        ("tenant", "true")
    ] * 2


_SCALARS = st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=5)
_ANY = _SCALARS | st.lists(_SCALARS, max_size=2) | st.dictionaries(st.text(max_size=1), _SCALARS)


def _objects(**usual):
    return st.fixed_dictionaries(
        {key: st.one_of(strategy, strategy, _ANY) for key, strategy in usual.items()}
    )


_HEADERS = _objects(
    code=st.integers(0, 17),
    flag=st.just(1),
    opaque=st.just(1),
    remark=st.text(max_size=5),
    extFields=_objects(queueOffset=st.just("5")),
)
_ROUTES = _objects(
    orderTopicConf=st.sampled_from(["", "a:2", "a:-1", "a:" + "9" * 400, "a"]),
    brokerDatas=st.tuples(
        _objects(brokerName=st.just("a"), brokerAddrs=_objects(**{"0": st.just("host:1")}))
    ),
    queueDatas=st.tuples(
        _objects(
            brokerName=st.just("a"),
            perm=st.just(6),
            readQueueNums=st.just(2),
            writeQueueNums=st.just(2),
        )
    ),
)


@_FUZZING
@given(_HEADERS.map(framed), st.integers(0, 200), st.binary(max_size=3), st.integers(0, 3))
def test_a_damaged_response_is_a_result_or_a_connection_error(frame, at, noise, removed):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(frame[:at] + noise + frame[at + removed :] + frame)
        theirs.shutdown(socket.SHUT_WR)
        connection = Connection(ours)
        with contextlib.suppress(ConnectionResetError, ValueError):
            while True:
                response = connection.receive(time.monotonic() + 60)
                outcome = offset_or_error(response, "broker")
                assert isinstance(outcome, SendError) or response.code == 0


@_FUZZING
@given(_ROUTES)
def test_any_route_is_rejected_or_usable(data):
    try:
        parsed = parse_route(json.dumps(data).encode())
    except ValueError:
        return
    name, queue = queue_of(parsed, "order-1")

    assert 0 <= queue < parsed.queues.get(name, 1) or not name


def test_a_connection_that_timed_out_is_not_used_again(connect, names, broker):
    """Its late response would fail the next send."""
    broker.respond = lambda *_: None
    manager = connect(names, timeout=_SHORT)

    def has_sent_twice():  # on a loaded machine, a send may time out before it is written
        _results(manager, "order-1")
        return len(broker.requests) >= 2

    assert holds(has_sent_twice, _DEADLINE)
    assert len(broker.requests) <= len(broker.connections)
