"""``pragmatic-ddd dead-letters`` against a running application. Each adapter tests its queue."""

import datetime as dt
import sys
import types

import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from pragmatic_ddd_sqlalchemy.operations import MessageFilter
from tests.adapters.cli.test_commands import cli
from tests.adapters.redis.conftest import client, group, topic
from tests.support.brokers.topics import only
from tests.support.shops.redis import server_address
from tests.support.waiting import eventually

__all__ = ["cli", "client", "group", "topic"]

pytestmark = [
    pytest.mark.service("redis"),
    pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning"),
]


class Paid(DomainEvent, name="shop.order.paid"):
    sku: str


@pytest.fixture
def shop(tmp_path, topic, group, monkeypatch):
    """A running service, importable as ``shop:app``, whose group has three dead letters.

    A hand-wired consumer leaves them, because an application's stay in the database.
    """
    url = "redis://{}:{}/0".format(*server_address())
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    metadata = sa.MetaData()
    app = Application.service(
        "shop",
        engine,
        metadata=metadata,
        events=[Paid],
        broker=url,
        topic=topic,
        group=group,
        settings={"redis.partitions": 1},
    )
    metadata.create_all(engine)
    shop = types.SimpleNamespace(app=app, url=url, shelves=set(), packed=[])

    def pack(event: Paid):
        if event.sku not in shop.shelves:
            raise LookupError(f"no shelf for {event.sku}")
        shop.packed.append(event.aggregate_id)

    config = RedisConfig(url=url, consumer_group=group, max_attempts=1, partitions=1)
    consumer = RedisStreamsEventManager(config, app.outbox.encoding.serializer, only(topic))
    consumer.register_subscriber("packing", Paid, pack)

    monkeypatch.setitem(sys.modules, "shop", shop)
    monkeypatch.setenv("PRAGMATIC_DDD_APP", "shop:app")
    with consumer, app:
        for count, (key, sku) in enumerate([("a", "pot"), ("b", "pot"), ("c[red]", "cup")], 1):
            with app.session() as session, session.begin():
                app.outbox.recorder(session).record("order", key, Paid(aggregate_id=key, sku=sku))
            eventually(lambda count=count: len(app.dead_letters.search()) == count)
        yield shop
    app.store.close()
    engine.dispose()


def listed(cli, words=""):
    letters = cli(f"dead-letters list --json {words}").json["dead_letters"]
    return [letter["aggregate_id"][:1] for letter in letters]


def test_list_and_show_filter_and_remove_nothing(cli, shop, group):
    text = cli("dead-letters list").out
    first = cli("dead-letters list --json --limit 1").json

    assert "packing: LookupError: no shelf for pot" in text
    assert "order c[red]" in text
    assert "SubscribersFailedError" not in text
    assert (first["group"], first["has_more"]) == (group, True)
    for name in ("id", "message_id"):
        shown = cli("dead-letters show --json", first["dead_letters"][0][name]).json
        assert '"sku":"pot"' in shown["payload"]
    assert "header dead_letter_error" in cli("dead-letters show", shown["id"]).out
    assert listed(cli, "--error CUP") == ["c"]
    assert listed(cli, "--aggregate b --type shop.order.paid --since 1h") == ["b"]
    assert listed(cli, "--until 1h") == []
    assert listed(cli, f"--broker {shop.url} --group {group}") == ["a", "b", "c"]
    cli("dead-letters show 1-1").assert_error(1, f"1-1 was not found in group {group}")
    with pytest.raises(ValueError, match="only to the outbox"):
        shop.app.dead_letters.search(MessageFilter(sent_since=dt.datetime.now(dt.UTC)))


def test_the_commands_count_the_dead_letters_that_are_not_on_the_broker(cli, shop, group):
    assert cli("dead-letters list").err == ""
    outbox = shop.app.store.table
    with shop.app.store.engine.begin() as connection:
        connection.execute(outbox.update().filter_by(aggregate_id="a").values(status="FAILED"))

    for command in ("list", "redrive --all --dry-run"):
        assert "on a broker; the database has 1: run" in cli(f"dead-letters {command}").err
    assert cli("dead-letters list --json").json["in_database"] == 1
    without_app = cli(f"dead-letters list --json --broker {shop.url} --group {group}")
    assert without_app.json["in_database"] is None
    assert "covers only the dead letters on a broker" in without_app.err


def test_redrive_changes_only_what_was_confirmed(cli, shop, group):
    shop.shelves.add("pot")

    assert cli("dead-letters redrive --error pot --dry-run").out.startswith("would redrive 2")
    assert cli("dead-letters redrive --error pot", typed="n\n").code == 1
    assert listed(cli) == ["a", "b", "c"]
    result = cli("dead-letters redrive --error pot", typed="y\n")

    assert result.out == f"redrove 2 dead letters of group {group}\n"
    eventually(lambda: sorted(shop.packed) == ["a", "b"])
    assert listed(cli) == ["c"]


def test_an_unredrivable_dead_letter_is_reported_and_can_be_discarded(cli, shop, client, group):
    junk = client.xadd(f"{group}-dead-letter", {"data": b"\xff\x1b[2J"}).decode()
    event_id = shop.app.dead_letters.search()[0].message_id
    shop.shelves.add("pot")

    result = cli(f"dead-letters redrive {event_id} {junk} unknown")

    assert (result.code, result.out.split()[:2]) == (1, ["redrove", "1"])
    assert "unknown was not found" in result.err
    assert f"{junk} cannot be redriven: it is not a valid" in result.err
    assert "\\xff\\x1b[2J" in cli(f"dead-letters show {junk}").out
    assert cli(f"dead-letters discard {junk}").code == 1  # not confirmed
    assert cli(f"dead-letters discard {junk} --yes --json").json["changed"] == 1
    assert listed(cli) == ["b", "c"]
    eventually(lambda: shop.packed == ["a"])


def test_a_misspelt_group_and_a_partial_redrive_get_a_warning(cli, shop, group):
    with shop.app.session() as session, session.begin():
        shop.app.outbox.recorder(session).record("order", "a", Paid(aggregate_id="a", sku="cup"))
    eventually(lambda: len(shop.app.dead_letters.search()) == 4)

    assert "leaves out 1 dead" in cli("dead-letters redrive --error pot --dry-run").err
    assert cli("dead-letters redrive --aggregate a --dry-run").err == ""
    assert "warning" not in cli("dead-letters list --type none").err
    for command in ("list", "list --json", "redrive --all"):
        result = cli(f"dead-letters {command} --broker {shop.url} --group {group}x")
        assert f"{group}x-dead-letter does not exist" in result.err


def test_a_type_that_matches_nothing_gets_the_known_names(cli, shop):
    for command in ("list", "redrive --yes", "discard --yes"):
        result = cli(f"dead-letters {command} --type Paid")

        assert "nothing matches --type 'Paid'; known names: shop.order.paid" in result.err


def test_a_discard_until_a_date_includes_that_day_and_prints_its_cutoff(cli, shop):
    day = shop.app.dead_letters.search()[-1].failed_at.date()

    result = cli(f"dead-letters discard --until {day}", typed="y\n")

    assert result.err.startswith(f"cutoff: failed at or before {day}T23:59:59Z\nDiscard 3 ")
    assert listed(cli) == []
