"""``redis.trim-after`` deletes only old entries that every group has acknowledged."""

import datetime as dt
import threading
import time

import pytest

from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd_redis.scripts import TRIM
from tests.support.shops.redis import (
    OrderPaid,
    a_stored_event,
    an_event_manager,
    ids,
    server_address,
    url_at,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")

HOUR = dt.timedelta(hours=1)


def fill(client, stream, count=10, *, acknowledged_by="done", size=1):
    """Add entries with the ids 1-0, 2-0 and so on, which date from 1970."""
    with client.pipeline(transaction=False) as pipeline:
        for number in range(1, count + 1):
            pipeline.xadd(stream, {"data": "x" * size}, id=f"{number}-0")
        if acknowledged_by:
            pipeline.xgroup_create(stream, acknowledged_by, id="$")
        pipeline.execute()


def oldest(client, stream):
    return int(client.xrange(stream, count=1)[0][0].partition(b"-")[0])


def trim(client, stream):
    client.eval(TRIM, 1, stream, 3_600_000, 10_000)


def test_publishers_trim_every_partition_of_a_backlog_in_one_round(client, topic):
    fill(client, f"{topic}:0", 10_500)  # more than one batch
    fill(client, f"{topic}:1")
    with (
        an_event_manager(topic, trim_after=HOUR, partitions=3) as first,
        an_event_manager(topic, trim_after=HOUR, partitions=3) as second,
    ):
        first.publish_stored(a_stored_event())
        eventually(lambda: oldest(client, f"{topic}:0") == 10_500)
        second.publish_stored(a_stored_event())

    assert oldest(client, f"{topic}:1") == 10
    assert "redis-trimming" not in {thread.name for thread in threading.enumerate()}


def test_entries_are_kept_for_a_week_by_default(client, topic, events):
    now = int(time.time())
    added = [
        client.xadd(topic, {"data": "x"}, id=f"{(now - hours * 3600) * 1000}-0")
        for hours in (7 * 24 + 1, 7 * 24 - 1, 1)
    ]
    client.xgroup_create(topic, "done", id="$")
    events.publish_stored(a_stored_event())

    eventually(lambda: ids(client, topic)[:2] == added[1:])


@pytest.mark.parametrize("off", [False, None])
def test_trimming_can_be_turned_off(client, topic, off):
    fill(client, topic)
    with an_event_manager(topic, trim_after=off) as events:
        events.publish_stored(a_stored_event())
        assert "redis-trimming" not in {thread.name for thread in threading.enumerate()}

    assert oldest(client, topic) == 1


def test_an_entry_is_trimmed_once_it_is_old_enough(client, topic):
    with an_event_manager(topic, trim_after=dt.timedelta(seconds=1)) as events:
        events.publish_stored(a_stored_event())
        first = oldest(client, topic)
        client.xadd(topic, {"data": "x"}, id=f"{first + 1}-0")
        client.xgroup_create(topic, "done", id="$")
        eventually(lambda: client.xlen(topic) == 1)

    assert client.time()[0] >= first // 1000 + 1


def test_recent_entries_stay(client, topic):
    fill(client, topic)
    now = int(time.time())
    recent = [client.xadd(topic, {"data": "x"}, id=f"{(now - age) * 1000}-0") for age in (600, 0)]
    client.xgroup_setid(topic, "done", "$")
    trim(client, topic)

    assert ids(client, topic) == recent


def test_the_slowest_group_keeps_its_pending_and_unread_entries(client, topic):
    fill(client, topic)
    client.xgroup_create(topic, "slow", id="0")
    trim(client, topic)
    assert oldest(client, topic) == 1

    client.xreadgroup("slow", "worker", {topic: ">"}, count=7)
    client.xack(topic, "slow", "1-0", "2-0", "4-0", "5-0", "6-0", "7-0")
    trim(client, topic)
    assert oldest(client, topic) == 3

    client.xack(topic, "slow", "3-0")
    client.xgroup_setid(topic, "done", "5-0")  # a rewind
    trim(client, topic)
    assert oldest(client, topic) == 5


def test_foreign_dead_letter_and_groupless_streams_stay(client, topic, group):
    foreign = f"{topic}-foreign"
    groupless = f"{topic}-groupless"
    dead_letters = f"{topic}-dead-letter"
    fill(client, foreign, acknowledged_by=group)
    fill(client, groupless, acknowledged_by=None)
    fill(client, dead_letters)
    fill(client, topic)
    events = an_event_manager(topic, trim_after=HOUR, consumer_group=group)
    events.register_subscriber("ledger", OrderPaid, lambda _: None)
    events.consume_from(OrderPaid.event_type, "ledger", [foreign])

    with events:
        for destination in (groupless, dead_letters, topic):
            events.publish_to(destination, a_stored_event())
        eventually(lambda: oldest(client, topic) == 10)

    assert [oldest(client, stream) for stream in (foreign, groupless, dead_letters)] == [1, 1, 1]


def test_max_length_still_applies(client, topic):
    fill(client, topic, 300, acknowledged_by=None)
    with an_event_manager(topic, trim_after=HOUR, max_length=10) as events:
        events.publish_stored(a_stored_event())

    assert client.xlen(topic) < 300


def test_trimming_resumes_after_an_outage(client, topic, gate, caplog):
    fill(client, topic)
    age = dt.timedelta(seconds=1)
    with an_event_manager(topic, url=url_at(gate.port), trim_after=age) as events:
        with gate.shut():
            with pytest.raises(BrokerUnavailableError):
                events.publish_stored(a_stored_event())
            eventually(lambda: "cannot trim the streams" in caplog.text)
        eventually(lambda: oldest(client, topic) == 10)


def test_a_missing_permission_is_logged_once_and_stops_no_event(client, topic, group, caplog):
    fill(client, topic)
    rights = ["+xadd", "+info", "+eval", "+time", "+xinfo", "+xlen", "+xpending"]
    client.execute_command("ACL", "SETUSER", group, "on", ">secret", f"~{topic}*", *rights)
    host, port = server_address()
    url = f"redis://{group}:secret@{host}:{port}"

    def denials():
        return sum(entry["count"] for entry in client.acl_log() if _is_about(entry, group))

    try:
        with an_event_manager(topic, url=url, trim_after=dt.timedelta(seconds=1)) as events:
            events.publish_stored(a_stored_event())
            eventually(lambda: denials() >= 2)
            events.publish_stored(a_stored_event())
            client.execute_command("ACL", "SETUSER", group, "+xtrim")
            eventually(lambda: oldest(client, topic) == 10)
    finally:
        client.acl_deluser(group)

    assert caplog.text.count(f"cannot trim stream {topic}") == 1


def _is_about(entry, user):
    return (entry["username"], entry["object"]) == (user, "xtrim")
