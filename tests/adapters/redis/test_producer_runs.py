"""Publishing runs to a real Redis: the script stores a prefix, and nothing depends on it."""

import datetime as dt
import logging

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.errors import (
    BrokerUnavailableError,
    ConfigurationError,
    EventPublishError,
    EventUnconfirmedError,
)
from pragmatic_ddd.ports import Receipt
from pragmatic_ddd.testing.clock import SettableClock
from pragmatic_ddd_local import InMemoryOutboxStore
from tests.services.disposable import disposable
from tests.support.shops.redis import (
    a_client,
    a_stored_event,
    an_event_manager,
    entries,
    ids,
    url_at,
)

pytestmark = pytest.mark.service("redis")


@pytest.fixture(scope="module")
def own(tmp_path_factory):
    """A server whose settings and users the tests may change."""
    with disposable("redis", tmp_path_factory.mktemp("redis") / "own") as service:
        yield service


@pytest.fixture
def admin(own):
    with a_client(own.url) as client:
        yield client
        client.config_set("maxmemory", 0)
        client.flushall()


class TopicPerType:
    def __init__(self, prefix):
        self._prefix = prefix

    def resolve(self, event_type, *, subscriber=None):
        if event_type == "unknown":
            raise ConfigurationError(["no topic"])
        return f"{self._prefix}-{event_type}"


def a_run(count, **changes):
    return [a_stored_event(**changes) for _ in range(count)]


def kinds(results):
    return [[type(result) for result in own] for own in results]


def stored_ids(client, topic):
    return [fields[b"ce_id"].decode() for fields in entries(client, topic)]


def relay_all(manager, messages):
    store = InMemoryOutboxStore(SettableClock())
    store.store(messages)
    return OutboxRelay(store=store, publisher=manager).run_once()


def test_the_relay_sends_a_hot_aggregate_with_one_command(own, admin):
    run = a_run(200)
    admin.config_resetstat()

    with an_event_manager("shop", url=own.url, trim_after=False) as manager:
        assert relay_all(manager, run).sent == 200

    assert stored_ids(admin, "shop") == [message.message_id for message in run]
    assert admin.info("commandstats")["cmdstat_eval"]["calls"] == 1


def test_each_receipt_names_its_entry_even_after_the_script_cache_is_flushed(own, admin):
    with an_event_manager("shop", url=own.url) as manager:
        (first,) = manager.publish_runs([a_run(2)])
        admin.script_flush()
        (second,) = manager.publish_runs([a_run(2)])

    assert [*first, *second] == [
        Receipt(f"{entry_id.decode()} on shop") for entry_id in ids(admin, "shop")
    ]


@pytest.mark.parametrize("failing", ["broken", "unknown"])
def test_nothing_overtakes_a_failure_in_another_topic(events, client, topic, failing):
    events.topics = TopicPerType(topic)
    client.set(f"{topic}-broken", "not a stream")
    run = [a_stored_event(event_type=name) for name in ("a", "b", failing, "a")]

    assert kinds(events.publish_runs([run])) == [[Receipt, Receipt]]
    assert kinds(events.publish_runs([run[2:]])) == [[EventPublishError]]

    assert stored_ids(client, f"{topic}-a") == [run[0].message_id]
    assert stored_ids(client, f"{topic}-b") == [run[1].message_id]


def test_a_run_is_trimmed_to_the_maximum_length(client, topic):
    with an_event_manager(topic, max_length=100) as manager:
        assert kinds(manager.publish_runs([a_run(400)])) == [[Receipt] * 400]

    assert 100 <= client.xlen(topic) <= 200  # whole nodes are kept


def test_the_successors_in_one_call_are_limited_in_size(events):
    runs = [a_run(5, aggregate_id=name, payload=b"x" * 400_000) for name in "ab"]

    assert kinds(events.publish_runs(runs)) == [[Receipt] * 3, [Receipt]]


def test_a_lost_reply_confirms_nothing_and_repeats_nothing(gate, client, topic):
    with an_event_manager(topic, url=url_at(gate.port), trim_after=False) as manager:
        manager.publish_stored(a_stored_event())
        with gate.answering(at_most_bytes=0):
            assert kinds(manager.publish_runs([a_run(3)])) == [[EventUnconfirmedError]]

        assert client.xlen(topic) == 4
        assert manager.publishes_runs


def test_a_run_that_no_replica_acknowledges_is_unconfirmed(own, admin):
    timeout = dt.timedelta(milliseconds=500)
    with an_event_manager("shop", url=own.url, replicas=1, send_timeout=timeout) as manager:
        # On a busy machine, connecting can exceed the short timeout.
        for _ in range(20):
            if (found := kinds(manager.publish_runs([a_run(3)]))) != [[BrokerUnavailableError]]:
                break

    assert found == [[EventUnconfirmedError]]


def test_a_full_server_is_an_outage(own, admin):
    with an_event_manager("shop", url=own.url) as manager:
        admin.config_set("maxmemory", 1)

        assert kinds(manager.publish_runs([a_run(3)])) == [[BrokerUnavailableError]]
        assert manager.publishes_runs

    assert not admin.exists("shop")


def test_a_user_without_eval_publishes_one_event_at_a_time(own, admin, caplog):
    caplog.set_level(logging.INFO, "pragmatic_ddd.redis")
    admin.execute_command("ACL", "SETUSER", "adder", "on", ">secret", "~shop*", "+xadd", "+info")
    run = a_run(5)

    with an_event_manager(
        "shop", url=own.url, username="adder", password="secret", trim_after=False
    ) as manager:
        assert relay_all(manager, run).sent == 5
        assert not manager.publishes_runs

    assert stored_ids(admin, "shop") == [message.message_id for message in run]
    assert [(record.levelname, "EVAL" in record.message) for record in caplog.records] == [
        ("INFO", True)
    ]
