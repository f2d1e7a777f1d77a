"""Reading, redriving and discarding dead letters on Kafka."""

import datetime as dt

import attrs
import pytest
from confluent_kafka import Producer
from confluent_kafka.admin import AclOperation

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_kafka import KafkaDeadLetterQueue
from tests.adapters.kafka.test_broker_contract import KafkaUnderTest
from tests.adapters.kafka.test_permissions import allow_topic
from tests.broker_suites.dead_letter_queues import DeadLetterQueueTests, ids_of, no_progress
from tests.support import servers
from tests.support.shops.events import OrderPaid
from tests.support.shops.kafka import (
    a_config,
    an_event_manager,
    as_user,
    eventually,
    headers,
    unique,
)

pytestmark = [pytest.mark.service("kafka"), pytest.mark.timeout(180)]


@attrs.frozen
class SharedBroker:
    url: str = attrs.field(factory=servers.kafka_bootstrap)


class TestKafka(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self):
        broker = KafkaUnderTest(SharedBroker())
        yield broker
        for manager in broker.managers:
            manager.shutdown()


def put_letters(group, topic, changes=({},)):
    """Write a dead letter for each dictionary of changed headers, all of one aggregate."""
    producer = Producer({"bootstrap.servers": servers.kafka_bootstrap()})
    for number, changed in enumerate(changes):
        usual = {"ce_specversion": "1.0", "ce_id": str(number), "ce_type": OrderPaid.event_type}
        found = {**usual, "ce_subject": "a", "dead_letter_topic": topic, **changed}
        producer.produce(f"{group}-dead-letter", b'{"aggregate_id":"a"}', b"a", headers=found)
    assert producer.flush(20) == 0


def a_queue(group, **changes):
    return KafkaDeadLetterQueue(a_config(consumer_group=group, **changes))


def test_a_missing_topic_is_an_empty_queue():
    assert list(a_queue(unique("shop")).read()) == []


def test_letters_whose_copy_would_be_wrong_have_a_problem(topics, group):
    changes = {
        "not valid UTF-8": {"ce_subject": b"\xff"},
        "not recorded": {"dead_letter_topic": None},
        "must be 1 to 249": {"dead_letter_topic": "a/b"},
        "kafka.delay": {"dead_letter_topic": f"{group}-delay"},
        "redrive the original": {"dead_letter_topic": "other-dead-letter"},
    }
    put_letters(group, "events", changes.values())

    for expected, letter in zip(changes, a_queue(group).read(), strict=True):
        assert expected in letter.problem


@pytest.mark.slow
def test_a_failed_send_removes_nothing_and_stops_its_successors(topics, topic, group):
    put_letters(group, topic, [{"dead_letter_topic": unique("missing")}, {}])
    queue = a_queue(group)
    ids = ids_of(queue.read())

    with pytest.raises(InfrastructureError, match=f"cannot redrive {ids[0]} to missing"):
        queue.redrive(ids, no_progress)

    assert ids_of(queue.read()) == ids
    assert topics.read(topic) == []


@pytest.mark.slow
def test_a_repair_group_ignores_markers(topics, group):
    letters, repair = f"{group}-dead-letter", f"{group}-repair"
    topics.create(f"{repair}-dead-letter")
    put_letters(group, "events", [{}, {}])
    queue = a_queue(group)
    ids = ids_of(queue.read())
    queue.discard(ids, no_progress)
    assert headers(topics.read(letters)[-1]) == {"dead_letter_resolved": ",".join(ids)}
    put_letters(group, "events")

    handled = []
    manager = an_event_manager(letters, consumer_group=repair)
    manager.register_subscriber("stock", OrderPaid, handled.append)
    with manager:
        eventually(lambda: len(handled) == 3)

    assert topics.read(f"{repair}-dead-letter") == []
    assert topics.committed(group, letters) == {}


@pytest.mark.slow
def test_the_documented_permissions_are_sufficient(stage):
    put_letters(stage.group, stage.topic)
    user = as_user("restricted", "restricted", at=servers.kafka_sasl_bootstrap())
    queue = a_queue(stage.group, **user)
    with pytest.raises(InfrastructureError, match="authorization failed"):
        list(queue.read())

    def is_allowed(call):
        try:
            return call()
        except InfrastructureError:
            return False

    allow_topic(stage, f"{stage.group}-dead-letter", AclOperation.READ)
    eventually(lambda: is_allowed(lambda: list(queue.read())))
    allow_topic(stage, f"{stage.group}-dead-letter", AclOperation.WRITE)
    allow_topic(stage, stage.topic, AclOperation.WRITE)
    eventually(lambda: is_allowed(lambda: queue.redrive(ids_of(queue.read()), no_progress)))


@pytest.mark.slow
def test_a_wrong_password_is_named():
    user = as_user("restricted", "wrong-secret", at=servers.kafka_sasl_bootstrap())

    with pytest.raises(InfrastructureError, match=r"(?i)authentication") as raised:
        list(a_queue("shop", **user).read())

    assert "wrong-secret" not in str(raised.value)


@pytest.mark.slow
def test_a_lost_connection_is_an_error_and_not_a_shorter_list(gated):
    broker = KafkaUnderTest(gated)
    broker.manager()
    producer = Producer({"bootstrap.servers": gated.url})
    for partition in range(3):
        producer.produce(f"{broker.group}-dead-letter", b"{}", partition=partition)
    assert producer.flush(20) == 0
    timeout = dt.timedelta(seconds=2)
    letters = a_queue(broker.group, bootstrap_servers=gated.url, send_timeout=timeout).read()
    next(letters)

    with gated.gate.shut(), pytest.raises(InfrastructureError, match="cannot read"):
        list(letters)
