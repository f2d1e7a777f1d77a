"""The official CloudEvents SDK as the sender and as the reader, over real brokers."""

import datetime as dt
import json

import attrs
import pytest
from cloudevents.core.bindings import amqp, kafka, rabbitmq
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from cloudevents.v1 import http as v1_http
from cloudevents.v1 import kafka as v1_kafka

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.events import attributes_of
from tests.compat.brokers import Kafka, RabbitMq, eventually, publish
from tests.compat.sample import SERIALIZER, billed, wire_messages

TIME = dt.datetime(2020, 1, 2, 3, 4, 5, 250000, dt.UTC)
EXPECTED = attrs.evolve(billed("é 1", 7), occurred_at=TIME).placed_at(7, 0)
ATTRIBUTES = {
    "id": EXPECTED.event_id,
    "type": EXPECTED.event_type,
    "source": "/elsewhere",
    "subject": EXPECTED.aggregate_id,
    "datacontenttype": "application/json",
}
DATA = {
    name: value
    for name, value in json.loads(SERIALIZER.serialize(EXPECTED)).items()
    if name == "aggregate_id" or name not in attrs.fields_dict(DomainEvent)
}


def sdk_event(data=DATA, **changes: object):
    return CloudEvent({**ATTRIBUTES, "time": TIME, "aggregateversion": 7, **changes}, data)


def envelope(event):
    return {"headers": {}, "body": JSONFormat().write(event).decode()}


def sdk_messages(broker):
    """Yield the same event in every form that the SDK has for the broker."""
    for data in (DATA, json.dumps(DATA), json.dumps(DATA).encode()):
        yield envelope(sdk_event(data))
    event = sdk_event()
    if isinstance(broker, Kafka):
        v1 = v1_http.CloudEvent(
            {**ATTRIBUTES, "time": TIME.isoformat(), "aggregateversion": "7"}, DATA
        )
        for message in (
            kafka.to_binary_event(event),
            kafka.to_structured_event(event),
            v1_kafka.to_binary(v1),
            v1_kafka.to_structured(v1),
        ):
            yield {"headers": message.headers, "body": message.value.decode()}
    if isinstance(broker, RabbitMq):
        for message in (rabbitmq.to_binary_event(event), rabbitmq.to_structured_event(event)):
            yield {
                "headers": message.headers,
                "properties": {"content_type": message.content_type},
                "body": message.body.decode(),
            }
        for message in (amqp.to_binary_event(event), amqp.to_structured_event(event)):
            yield {
                "headers": message.application_properties,
                "properties": {"content_type": message.properties["content-type"]},
                "body": message.application_data.decode(),
            }


def test_sdk_events_are_consumed(broker):
    handled, messages = [], list(sdk_messages(broker))
    broker.start(handled.append)

    for message in [envelope(sdk_event(None, type="not.subscribed")), *messages]:
        broker.send(message)

    eventually(lambda: len(handled) >= len(messages))
    assert handled == [EXPECTED] * len(messages)
    assert broker.read(broker.dead_letters) == []


def test_an_invalid_envelope_is_dead_lettered(broker):
    bodies = [envelope(sdk_event())["body"][:-1], envelope(sdk_event(None))["body"]]
    broker.start([].append)

    for body in bodies:
        broker.send({"headers": {}, "body": body})

    eventually(lambda: len(broker.read(broker.dead_letters)) >= 2)
    assert [letter["body"] for letter in broker.read(broker.dead_letters)] == bodies


@pytest.mark.service("rabbitmq")
def test_a_group_with_several_queues_gets_sdk_events_in_order():
    handled, ids = [], [str(number) for number in range(20)]
    with RabbitMq() as broker:
        broker.start(handled.append, queues=2)
        for event_id in ids:
            message = rabbitmq.to_binary_event(sdk_event(id=event_id))
            broker.send({"headers": message.headers, "body": message.body.decode()})
        eventually(lambda: len(handled) >= len(ids))

    assert [event.event_id for event in handled] == ids


@pytest.mark.parametrize(
    "broker_name",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("kafka", "rabbitmq")],
)
def test_the_sdk_reads_every_attribute_and_the_data(broker):
    _, message = wire_messages()
    publish(broker.start(), [message])
    sent = broker.read(broker.topic)[0]
    headers, body = sent["headers"], sent["body"].encode()

    if isinstance(broker, Kafka):
        encoded = {name: value.encode() for name, value in headers.items()}
        events = [kafka.from_kafka_event(kafka.KafkaMessage(encoded, None, body))]
    else:
        content_type = sent["properties"]["content_type"]
        events = [
            rabbitmq.from_rabbitmq_event(rabbitmq.RabbitMQMessage(headers, content_type, body)),
            amqp.from_amqp_event(amqp.AMQPMessage({"content-type": content_type}, headers, body)),
        ]

    for event in events:
        assert event.get_attributes() | {"time": event.get_time().isoformat()} == attributes_of(
            message
        )
        assert event.get_data() == json.loads(message.payload)
