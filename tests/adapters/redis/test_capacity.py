"""What ``doctor`` says about the memory of Redis, and about streams that only grow."""

import contextlib

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd_app import Application
from tests.adapters.redis.test_trimming import HOUR, fill, oldest
from tests.services.disposable import disposable
from tests.support import servers
from tests.support.shops.redis import (
    OrderPaid,
    a_client,
    a_stored_event,
    an_event_manager,
)
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("redis")


@pytest.fixture
def doctor(tmp_path, topic, group):
    def results(settings=None, *, url=None, reads=None):
        app = Application.service(
            group,
            sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool),
            metadata=sa.MetaData(),
            events=[OrderPaid],
            broker=url or servers.redis_url(),
            topic=topic,
            settings=settings,
        )
        if reads:
            app.subscriber("ledger", event_type=OrderPaid, topic=reads, start="now")(lambda _: None)
        app.store.table.metadata.create_all(app.engine)
        return {result.check: result for result in app.run_checks()}

    return results


def test_doctor_notes_only_an_own_stream_that_nothing_trims(client, topic, group, doctor):
    for stream in (topic, f"{topic}-foreign", f"{group}-dead-letter"):
        fill(client, stream)

    result = doctor({"redis.trim-after": "off"}, reads=f"{topic}-foreign")["topics"]

    (note,) = result.notes
    assert f"stream {topic}," in note.problem
    assert "redis.trim-after = off" in note.fix
    assert not result.findings
    assert not doctor()["topics"].notes
    assert not doctor({"redis.trim-after": "off", "redis.max-length": 100})["topics"].notes


def test_doctor_notes_why_trim_after_cannot_trim_a_stream(client, topic, doctor):
    def problem():
        (note,) = doctor()["topics"].notes
        return note.problem

    fill(client, topic, acknowledged_by=None)
    assert "no consumer group" in problem()
    client.xgroup_create(topic, "retired", id="0")
    assert "group retired" in problem()
    client.xreadgroup("retired", "worker", {topic: ">"})
    assert "group retired" in problem()


def test_doctor_warns_of_a_full_server_and_trimming_frees_it(tmp_path, topic, doctor):
    with disposable("redis", tmp_path / "own") as own, a_client(own.url) as client:
        fill(client, topic, 2000, size=4000)
        assert not doctor(url=own.url)["broker"].findings
        client.config_set("maxmemory", int(client.info("memory")["used_memory"] * 0.8))

        (finding,) = doctor(url=own.url)["broker"].findings
        assert (finding.severity, "maxmemory" in finding.problem) == ("warning", True)

        client.config_set("maxmemory-policy", "volatile-lru")
        (finding,) = doctor(url=own.url)["broker"].findings  # it has nothing to evict
        assert finding.severity == "warning"

        client.config_set("maxmemory", 0)
        cache = client.pipeline(transaction=False)
        for number in range(2000):
            cache.set(f"cached-{number}", "", ex=HOUR)
        cache.execute()
        client.config_set("maxmemory", int(client.info("memory")["used_memory"] * 1.05))
        result = doctor(url=own.url)["broker"]
        assert (len(result.findings), len(result.notes)) == (0, 1)
        client.config_set("maxmemory", int(client.info("memory")["used_memory"] * 0.8))

        with an_event_manager(topic, url=own.url, trim_after=HOUR) as events:
            with contextlib.suppress(BrokerUnavailableError):  # unless the trim has overtaken it
                events.publish_stored(a_stored_event())
            eventually(lambda: oldest(client, topic) == 2000)
            events.publish_stored(a_stored_event())
