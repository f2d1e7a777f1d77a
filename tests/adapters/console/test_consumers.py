"""The consumers' dead letters, on Redis. Each adapter tests its own queue."""

import asyncio

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from pragmatic_ddd_console import dead_letters, workers
from tests.adapters.cli.test_dead_letters import Paid, shop
from tests.adapters.redis.conftest import client, group, topic
from tests.support.console_visitor import text_of, visitor_of
from tests.support.shops.redis import server_address
from tests.support.tcp_gate import TcpGate
from tests.support.waiting import eventually

__all__ = ["client", "group", "shop", "topic"]

pytestmark = pytest.mark.service("redis")

CONSUMERS = "/dead-letters/consumers"


def an_application(store, url, topic, group):
    return Application.service(
        "shop",
        store.engine,
        metadata=sa.MetaData(),
        events=[Paid],
        broker=url,
        topic=topic,
        group=group,
    )


def test_dead_letters_are_grouped_shown_redriven_and_discarded(shop, group, caplog, monkeypatch):
    visitor = visitor_of(shop.app)
    with monkeypatch.context() as patch:
        patch.setattr(dead_letters, "_MAX_LETTERS", 2)
        assert "Only the first 2 dead letters were read" in visitor.get(CONSUMERS).text
    listing = visitor.get(CONSUMERS)
    assert group in listing.text
    assert "2 packing: LookupError: no shelf for pot" in text_of(listing)
    assert '"sku" : "pot"' in text_of(visitor.click(listing, "shop.order.paid"))

    shop.shelves.add("pot")
    rest = visitor.submit(visitor.click(listing, "Redrive 2"))
    eventually(lambda: sorted(shop.packed) == ["a", "b"])
    done = visitor.submit(visitor.click(visitor.click(rest, "shop.order.paid"), "Discard"))

    assert "Redrove 2 dead letters." in rest.text
    assert "Discarded 1 dead letter. " in text_of(done)
    assert "No dead letters" in done.text
    assert "discard (consumers) by 'operator'" in caplog.text
    assert visitor.click(listing, "shop.order.paid").status_code == 404


@pytest.mark.parametrize(("label", "done"), [("Redrive 2", "Redrove"), ("Discard 2", "Discarded")])
def test_a_double_click_acts_once_and_says_so(shop, label, done):
    shop.shelves.add("pot")
    visitor = visitor_of(shop.app)

    notices = visitor.submit_twice(visitor.click(visitor.get(CONSUMERS), label))

    assert notices[0].startswith("2 dead letters had already been redriven or discarded.")
    assert notices[1].startswith(f"{done} 2 dead letters.")
    assert len(shop.app.dead_letters.search()) == 1
    eventually(lambda: sorted(shop.packed) == (["a", "b"] if done == "Redrove" else []))


def test_a_redrive_of_part_of_an_aggregate_gets_a_warning(shop):
    with shop.app.session() as session, session.begin():
        shop.app.outbox.recorder(session).record("order", "a", Paid(aggregate_id="a", sku="jug"))
    eventually(lambda: len(shop.app.dead_letters.search()) == 4)
    visitor = visitor_of(shop.app)
    listing = visitor.get(CONSUMERS)

    assert "leaves out 1 dead letter of the same" in visitor.click(listing, "Redrive 2").text
    assert "leaves out" not in visitor.click(listing, "Redrive all 4").text


def test_a_message_that_cannot_be_redriven_is_left_out(store, client, topic, group):
    client.xadd(f"{group}-dead-letter", {"data": b"\xff<i>"})
    url = "redis://{}:{}/0".format(*server_address())
    visitor = visitor_of(an_application(store, url, topic, group))

    listing = visitor.get(CONSUMERS)
    letter = visitor.click(listing, "Not an event")

    assert "Cannot be redriven" in letter.text
    assert ">Redrive<" not in letter.text
    assert "Left out: 1 dead letter" in visitor.click(listing, "Redrive 1").text
    assert "Discarded 1" in visitor.submit(visitor.click(listing, "Discard 1")).text


def test_a_broker_that_hangs_or_is_down_affects_only_its_own_pages(
    store, topic, group, monkeypatch
):
    async def browse(client):
        waiting = [asyncio.create_task(client.get(CONSUMERS)) for _ in range(10)]
        assert (await client.get("/")).is_success
        assert not any(request.done() for request in waiting)
        monkeypatch.setattr(workers, "_READ_TIMEOUT_SECONDS", 0.05)
        assert "The broker did not respond" in (await client.get(CONSUMERS)).text
        for request in waiting:
            request.cancel()

    with TcpGate(server_address()) as gate:
        url = f"redis://:hunter2@127.0.0.1:{gate.port}/0"
        visitor = visitor_of(an_application(store, url, topic, group))
        with gate.silent():
            asyncio.run(browse(visitor.client))
        monkeypatch.undo()
        with gate.shut():
            page = visitor.get(CONSUMERS)

    assert page.status_code == 503
    assert "hunter2" not in page.text
