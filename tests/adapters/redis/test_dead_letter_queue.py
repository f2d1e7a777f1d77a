"""Reading, redriving and discarding dead letters on Redis."""

import attrs
import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.testing.broker.binding import ParcelDesk, parcels
from pragmatic_ddd_redis import RedisDeadLetterQueue
from tests.adapters.redis.test_broker_contract import RedisUnderTest
from tests.broker_suites.dead_letter_queues import (
    ALWAYS,
    DeadLetterQueueTests,
    a_consumer,
    ids_of,
    no_progress,
    publish,
    wait_for_letters,
)
from tests.support.shops.redis import a_config, entries, url_at

pytestmark = pytest.mark.service("redis")


class TestRedis(DeadLetterQueueTests):
    @pytest.fixture
    def broker(self, client, gate):
        broker = RedisUnderTest(client, gate, partitions=3)
        yield broker
        broker.clean_up()


@pytest.fixture
def queue(client, topic, group, gate):
    """Sixty dead letters of one aggregate."""
    client.xgroup_create(topic, group, mkstream=True)
    for number in range(60):
        fields = {"ce_specversion": "1.0", "ce_id": number, "ce_type": "paid", "ce_subject": "a"}
        client.xadd(f"{group}-dead-letter", {**fields, "data": "{}", "dead_letter_stream": topic})
    return RedisDeadLetterQueue(a_config(url=url_at(gate.port), consumer_group=group))


def test_a_read_omits_letters_that_arrive_later(client, queue):
    letters = queue.read()
    first = next(letters)
    client.xadd(f"{queue.group}-dead-letter", {"data": "late"})

    assert [letter.message_id for letter in (first, *letters)] == [str(n) for n in range(60)]


def test_a_lost_connection_is_an_error_and_not_a_shorter_list(queue, gate):
    letters = queue.read()
    next(letters)

    with gate.shut(), pytest.raises(InfrastructureError, match="dead-letter on Redis at"):
        list(letters)


@pytest.mark.parametrize(
    ("changes", "error", "copies"),
    [({"partitions": 2}, "does not read stream", 0), ({"replicas": 1}, "0 of 1 replicas", 1)],
)
def test_a_dead_letter_is_kept_unless_its_redrive_is_confirmed(
    client, topic, queue, *, changes, error, copies
):
    # Keep the default timeout: an idle Redis ends WAIT up to 100 ms late, which a short one misses.
    queue = RedisDeadLetterQueue(attrs.evolve(queue.config, **changes))
    ids = ids_of(queue.read())

    with pytest.raises(InfrastructureError, match=error):
        queue.redrive(ids, no_progress)

    assert ids_of(queue.read()) == ids
    assert len(entries(client, topic)) == copies


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "is_running"),
    [(1, 3, True), (1, 3, False), (2, 4, True), (2, 4, False), (4, 1, True), (4, 2, True)],
)
def test_a_redrive_with_the_previous_number_of_partitions_is_rejected(
    client, gate, *, old, new, is_running
):
    broker = RedisUnderTest(client, gate, partitions=old)
    try:
        stale = a_consumer(broker, ParcelDesk())
        stale.shutdown()
        broker.partitions = new
        desk, (event,) = ParcelDesk(), parcels("p-1", 1)  # in the last of four partitions
        desk.fail(event, times=ALWAYS)
        manager = a_consumer(broker, desk)
        publish(manager, event)
        ids = ids_of(wait_for_letters(manager.dead_letter_queue(), 1))
        if not is_running:
            manager.shutdown()

        with pytest.raises(InfrastructureError, match=r"redis\.partitions"):
            stale.dead_letter_queue().redrive(ids, no_progress)

        if is_running:
            assert manager.dead_letter_queue().redrive(ids, no_progress) == 1
    finally:
        broker.partitions = max(old, new)
        broker.clean_up()
