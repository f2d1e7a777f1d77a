"""What is a gap on Redis and what is not, for an application's consumer."""

import datetime as dt
import re
from pathlib import Path
from urllib.parse import urlsplit

import attrs
import pytest

from pragmatic_ddd.ports.positions import Position
from pragmatic_ddd_redis.positions import RedisPositions
from pragmatic_ddd_redis.reader import CONSUMER, StreamLease, StreamReader
from tests.broker_suites.stored_positions import (
    PATIENCE_SECONDS,
    Worker,
    a_message,
    check_often,
    slow_database,
    wait_for_gap,
    warnings_in,
)
from tests.support import servers
from tests.support.shops.redis import a_config, connections, ids, major_version
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")

_GUIDE = Path(__file__).parents[3] / "docs" / "how-to" / "redis.md"


@pytest.fixture
def worker(topic, group, tmp_path, monkeypatch):
    check_often(monkeypatch)
    return Worker(folder=tmp_path, url=servers.redis_url(), topic=topic, group=group)


@pytest.fixture
def publish(events):
    def publish(*numbers):
        for number in numbers:
            events.publish_stored(a_message(number))

    return publish


@pytest.fixture
def _needs_counts(client):
    if major_version(client) < 7:
        pytest.skip("Redis 6 does not count a stream's entries")


def _keep_only(client, topic, count):
    client.xtrim(topic, maxlen=count, approximate=False)


def _group(client, topic):
    (state,) = client.xinfo_groups(topic)
    return state


def test_the_backlog_includes_an_entry_until_it_is_acknowledged(client, topic):
    positions = RedisPositions(a_config(), "shop")
    client.xadd(topic, {"number": 1}, id="0-5")
    assert positions.backlog(topic) == {topic: range(6)}  # a new group starts at the oldest entry

    client.xgroup_create(topic, "shop", "0")
    client.xreadgroup("shop", "worker", {topic: ">"})
    assert positions.backlog(topic) == {topic: range(5, 6)}

    client.xack(topic, "shop", "0-5")
    assert positions.backlog(topic) == {}


def test_entries_that_are_trimmed_after_a_seek_are_a_gap(client, topic, worker, publish):
    publish(0, 1, 2, 3)
    for place, kept in [("earliest", 3), ("after-gap", 2)]:
        worker.application().seek(topic, to=place)
        _keep_only(client, topic, kept)
        with worker.application() as app:
            assert "expired unread" in wait_for_gap(app)

    worker.application().seek(topic, to="after-gap")
    worker.read(2, 3)

    publish(4)
    # Redis 6 has no counts, so only the last entry that was read shows that nothing is missing.
    _keep_only(client, topic, 1 if major_version(client) >= 7 else 2)

    worker.read(2, 3, 4)


def test_trimming_up_to_the_last_read_entry_is_not_a_gap(client, topic, worker, publish):
    publish(1, 2, 3)
    worker.read(1, 2, 3)
    publish(4)

    _keep_only(client, topic, 2)

    worker.read(1, 2, 3, 4)


@pytest.mark.usefixtures("_needs_counts")
def test_trimming_of_all_read_entries_is_not_a_gap(client, topic, worker, publish, caplog):
    publish(1)
    worker.read(1)
    _keep_only(client, topic, 0)
    publish(2)

    with worker.application():
        worker.wait_for(1, 2)
        _keep_only(client, topic, 0)
        publish(3)
        worker.wait_for(1, 2, 3)

    assert warnings_in(caplog) == []


@pytest.mark.usefixtures("_needs_counts")
def test_deleted_entries_are_not_a_gap_even_after_the_rest_is_trimmed(
    client, topic, worker, publish
):
    publish(1, 2)
    worker.read(1, 2)
    publish(3, 4, 5)
    _, last_read, _, unread, _ = ids(client, topic)

    client.xdel(topic, last_read, unread)
    worker.read(1, 2, 3, 5)
    _keep_only(client, topic, 0)
    publish(6)

    worker.read(1, 2, 3, 5, 6)


def test_a_start_at_the_end_of_an_emptied_stream_is_not_a_gap(client, topic, worker, publish):
    publish(1)
    _keep_only(client, topic, 0)

    with worker.application("now"):
        publish(2)
        worker.wait_for(2)


def _trim_unread_entries(client, topic, _):
    _keep_only(client, topic, 1)


def _lose_the_tail(client, topic, dump):
    """A replica that had only the first entry takes over, and gets a new one."""
    _, fields = client.xrange(topic)[-1]
    client.restore(topic, 0, dump, replace=True)
    client.xadd(topic, fields)


def _delete_the_stream(client, topic, _):
    client.delete(topic)


@pytest.mark.parametrize("is_running", [False, True], ids=["stopped", "running"])
@pytest.mark.parametrize(
    ("lose", "reason"),
    [
        (_trim_unread_entries, "(2 messages of stream .*|may have) expired unread"),
        (_lose_the_tail, "no longer has the last entry read"),
        (_delete_the_stream, "ends at id 0-0, but it was read up to id"),
    ],
    ids=["trimmed", "lost-tail", "deleted"],
)
def test_lost_entries_are_a_gap(client, topic, worker, publish, *, lose, reason, is_running):
    publish(1)
    dump = client.dump(topic)
    app = worker.application("earliest")
    if is_running:
        with app:
            worker.wait_for(1)
            with slow_database() as is_waiting:
                publish(2)
                assert is_waiting.wait(PATIENCE_SECONDS)
                publish(3, 4, 5)
                lose(client, topic, dump)
            gap = wait_for_gap(app)
            worker.wait_for(1, 2)
    else:
        publish(2)
        worker.read(1, 2)
        publish(3, 4, 5)
        lose(client, topic, dump)
        with app:
            gap = wait_for_gap(app)

    assert re.search(reason, gap), gap
    assert worker.handled == [1, 2]


@pytest.mark.parametrize("acknowledged", [0, 1])
def test_a_group_is_adopted_at_its_oldest_pending_entry(
    client, topic, group, worker, publish, *, acknowledged
):
    publish(1, 2, 3, 4)
    client.xgroup_create(topic, group, "0")
    client.xreadgroup(group, CONSUMER, {topic: ">"}, count=3)
    if acknowledged:
        client.xack(topic, group, ids(client, topic)[0])

    with worker.application():
        worker.wait_for(*range(acknowledged + 1, 5))
        eventually(lambda: _group(client, topic)["pending"] == 0)


@pytest.mark.usefixtures("_needs_counts")
def test_an_adopted_group_whose_unread_entries_were_trimmed_has_a_gap(
    client, topic, group, worker, publish
):
    publish(1, 2, 3)
    client.xgroup_create(topic, group, "0")
    client.xreadgroup(group, CONSUMER, {topic: ">"}, count=1, noack=True)
    _keep_only(client, topic, 1)

    with worker.application() as app:
        assert f"1 message of stream {topic} expired unread" in wait_for_gap(app)


@pytest.mark.usefixtures("_needs_counts")
def test_an_adopted_group_that_has_read_past_an_earlier_loss_has_no_gap(
    client, topic, group, worker, publish
):
    """Redis 7.0 leaves the trimmed entries out of the group's count."""
    publish(1, 2, 3)
    client.xgroup_create(topic, group, "0")
    client.xreadgroup(group, CONSUMER, {topic: ">"}, count=1, noack=True)
    _keep_only(client, topic, 1)
    client.xreadgroup(group, CONSUMER, {topic: ">"}, noack=True)
    _keep_only(client, topic, 0)

    with worker.application():
        publish(4)
        worker.wait_for(4)


def test_an_entry_on_which_workers_keep_crashing_becomes_a_dead_letter(
    client, topic, group, worker, publish
):
    worker.settings["redis.max-attempts"] = 2
    publish(1, 2)
    server = connections(a_config())
    for _ in range(3):  # each worker reads the entries, and stops without a handover
        lease = StreamLease(connections=server, key=group, duration=dt.timedelta(minutes=1))
        reader = StreamReader(
            connections=server, stream=topic, group=group, start_at="0", lease=lease, count=10
        )
        assert lease.acquire()
        reader.take_over()
        assert len(reader.read_after(Position(0))) == 2
        lease.release()
    server.close()

    with worker.application() as app:
        worker.wait_for(2)
        (letter,) = app.dead_letters.search()

    assert "possible poison message: 3 consumers" in str(attrs.asdict(letter))


@pytest.mark.usefixtures("_needs_counts")
def test_the_servers_lag_is_right_after_the_group_was_moved(client, topic, group, worker, publish):
    publish(1, 2)
    with worker.application("now"):
        publish(3)
        worker.wait_for(3)
    publish(4, 5)
    assert _group(client, topic)["lag"] == 2

    client.xgroup_setid(topic, group, "0")
    worker.read(3, 4, 5)
    publish(6)

    state = _group(client, topic)
    assert (state["entries-read"], state["lag"], state["pending"]) == (5, 1, 0)


def test_the_permissions_in_the_guide_are_enough(client, topic, group, worker, publish, *, caplog):
    rows = re.findall(r"^\| (?:Publisher|Consumer) \|(.+?)\|", _GUIDE.read_text(), re.MULTILINE)
    commands = re.findall(r"`([A-Z]+)`", "".join(rows))
    rights = [f"+{command}" for command in ("SELECT", *commands) if "WAIT" not in command]
    keys = (f"~{topic}*", f"~{group}-dead-letter", f"~pragmatic-ddd:{group}:*")
    server = urlsplit(worker.url)
    worker.url = server._replace(netloc=f"{group}:secret@{server.hostname}:{server.port}").geturl()
    client.execute_command("ACL", "SETUSER", group, "on", ">secret", *keys, *rights)
    try:
        publish(1, 2)
        client.xgroup_create(topic, group, ids(client, topic)[0])
        client.xreadgroup(group, CONSUMER, {topic: ">"})
        with worker.application():
            worker.wait_for(2)
            client.xgroup_destroy(topic, group)
            publish(3)
            worker.wait_for(2, 3)
    finally:
        client.acl_deluser(group)

    assert warnings_in(caplog) == []
