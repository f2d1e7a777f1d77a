"""Consumer baselines: a plain loop on each broker's client.

Like the adapters, each loop handles an aggregate's events in order and acknowledges an event only
after its handler has returned. The loops have no retries, dead letters, metrics or validation.
Clients are imported lazily, because no environment has all of them.
"""

import asyncio
import contextlib
import ctypes
import os
import threading
from collections.abc import Callable, Iterator
from typing import Any

import orjson

from tests.support import servers
from tests.support.brokers.broker import Lane
from tests.support.costs.orders import OrderChanged

Handle = Callable[[str, dict[str, Any]], None]  # takes the message id and the parsed body

_TYPE = OrderChanged.event_type
_TYPE_BYTES = _TYPE.encode()
_POLL_SECONDS = 0.1
# int consume(CPushConsumer* consumer, CMessageExt* message)
_MessageCallback = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_void_p)


@contextlib.contextmanager
def consuming_by_hand(broker: str, lane: Lane, handle: Handle) -> Iterator[None]:
    """Run the broker's loop in a thread, from the moment that its group exists."""
    stop = threading.Event()
    steps = _LOOPS[broker](lane, handle)
    next(steps)

    def run() -> None:
        with contextlib.closing(steps):
            for _ in steps:
                if stop.is_set():
                    return

    thread = threading.Thread(target=run, name="handwritten", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _kafka(lane: Lane, handle: Handle) -> Iterator[None]:
    """Store each offset after its handler; the client commits them once per second."""
    from confluent_kafka import Consumer

    settings = {
        "bootstrap.servers": servers.kafka_bootstrap(),
        "group.id": lane.group,
        "auto.offset.reset": "earliest",
        "enable.auto.offset.store": False,
        "auto.commit.interval.ms": 1000,
    }
    with contextlib.closing(Consumer(settings)) as client:
        client.subscribe([lane.topic])
        while True:
            yield
            message = client.poll(_POLL_SECONDS)
            if message is not None and message.error() is None:
                headers = dict(message.headers())
                if headers["ce_type"] == _TYPE_BYTES:
                    handle(headers["ce_id"].decode(), orjson.loads(message.value()))
                client.store_offsets(message)


def _redis(lane: Lane, handle: Handle) -> Iterator[None]:
    """Read 100 entries at a time. Acknowledge each, so that a crash repeats at most one."""
    import redis

    with redis.Redis.from_url(servers.redis_url(), protocol=2) as client:
        client.xgroup_create(lane.topic, lane.group, "0", mkstream=True)
        while True:
            yield
            found = client.xreadgroup(lane.group, "only", {lane.topic: ">"}, count=100, block=500)
            for entry_id, fields in found[0][1] if found else ():
                if fields[b"ce_type"] == _TYPE_BYTES:
                    handle(fields[b"ce_id"].decode(), orjson.loads(fields[b"data"]))
                client.xack(lane.topic, lane.group, entry_id)


def _rabbitmq(lane: Lane, handle: Handle) -> Iterator[None]:
    """Consume a quorum queue with a prefetch of 64, and acknowledge each message."""
    from tests.benchmarks.handwritten_rabbitmq import connected

    def receive(message: Any) -> None:  # noqa: ANN401  # py-amqp has no types
        if message.type == _TYPE:
            handle(message.message_id, orjson.loads(message.body))
        channel.basic_ack(message.delivery_tag)

    with connected() as connection:
        channel = connection.channel()
        channel.exchange_declare(lane.topic, "topic", durable=True, auto_delete=False)
        arguments = {"x-queue-type": "quorum", "x-single-active-consumer": True}
        channel.queue_declare(lane.group, durable=True, auto_delete=False, arguments=arguments)
        channel.queue_bind(lane.group, lane.topic, "#")
        channel.basic_qos(0, 64, a_global=False)
        channel.basic_consume(lane.group, callback=receive)
        while True:
            yield
            with contextlib.suppress(TimeoutError):
                connection.drain_events(timeout=_POLL_SECONDS)


def _rocketmq(lane: Lane, handle: Handle) -> Iterator[None]:
    """Handle messages in the callback of an orderly push consumer with eight threads."""
    from pragmatic_ddd_rocketmq.client import load_native_library
    from pragmatic_ddd_rocketmq.topology import NameServers, background_client
    from pragmatic_ddd_rocketmq_remoting.offsets import store_initial_offsets

    library = load_native_library(servers.rocketmq_library())
    native, address = library.functions, servers.rocketmq_name_server()

    # The Python package does not declare the orderly variant, whose result is undefined.
    register_type = ctypes.CFUNCTYPE(None, ctypes.c_void_p, _MessageCallback)
    register_orderly = register_type(("RegisterMessageCallbackOrderly", native))

    @_MessageCallback
    def receive(_: int, message: int) -> int:
        if native.GetMessageProperty(message, b"ce_type") == _TYPE_BYTES:
            message_id = native.GetMessageProperty(message, b"ce_id").decode()
            handle(message_id, orjson.loads(native.GetMessageBody(message)))
        return 0

    client = background_client(NameServers.parse(address), None)
    store_initial_offsets(client, lane.group, [lane.topic], risk="the baseline can miss events")
    consumer = native.CreatePushConsumer(lane.group.encode())
    native.SetPushConsumerInstanceName(consumer, f"by-hand-{os.getpid()}".encode())
    native.SetPushConsumerNameServerAddress(consumer, address.encode())
    native.SetPushConsumerThreadCount(consumer, 8)
    native.SetPushConsumerMessageBatchMaxSize(consumer, 1)
    native.SetPushConsumerLogLevel(consumer, 3)  # warnings
    native.Subscribe(consumer, lane.topic.encode(), b"*")
    register_orderly(consumer, receive)
    native.StartPushConsumer(consumer)
    while True:  # no shutdown, which crashes librocketmq before 2.2
        yield
        threading.Event().wait(_POLL_SECONDS)


def _rocketmq_grpc(lane: Lane, handle: Handle) -> Iterator[None]:
    """Receive 32 messages at a time, and acknowledge each without waiting for the response."""
    import rocketmq

    configuration = rocketmq.ClientConfiguration(
        servers.rocketmq_grpc_endpoint(), rocketmq.Credentials()
    )
    subscription = {lane.topic: rocketmq.FilterExpression()}
    client = rocketmq.SimpleConsumer(configuration, lane.group, subscription, await_duration=5)
    client.startup()
    try:
        yield
        asyncio.set_event_loop(asyncio.new_event_loop())  # ack_async creates an asyncio future
        while True:
            yield
            for message in client.receive(32, 30) or ():
                if message.properties["ce_type"] == _TYPE:
                    handle(message.properties["ce_id"], orjson.loads(message.body))
                client.ack_async(message)
    finally:
        client.shutdown()


_LOOPS = {
    "kafka": _kafka,
    "rabbitmq": _rabbitmq,
    "redis": _redis,
    "rocketmq": _rocketmq,
    "rocketmq_grpc": _rocketmq_grpc,
}
