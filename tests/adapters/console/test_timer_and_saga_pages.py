"""The console's pages for timers and sagas."""

import datetime as dt

import pytest

from pragmatic_ddd_app import Retry
from pragmatic_ddd_sqlalchemy.operations import SubscriberOperations
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import HOUR, TABLES, change
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Parcel,
    Trip,
    a_saga_app,
    idle,
    logs,
    send,
    timer_names,
)


def remind(app, *names):
    with app.session() as session, session.begin():
        session.add(parcel := session.get(Parcel, 1) or Parcel(id=1))
        for name in names:
            parcel.remind("<i>", name)


def test_a_stuck_saga_leads_to_its_state_error_chain_and_timeout(new_engine):
    app = a_saga_app(new_engine(), sagas=[])
    app.saga(Trip, retry=Retry(attempts=1))
    visitor, sagas = visitor_of(app), TABLES.sagas
    with app:
        send(app, Begun, "later+<b>", "old/1")
        send(app, Begun, "", "young")
        failed = send(app, Moved, "fail", "old/1")
        idle(app)
        past = dt.datetime.now(dt.UTC) - 2 * HOUR
        change(app.engine, sagas, sagas.c.saga_key == "old/1", status_at=past)
        listing = visitor.get("/sagas")
        assert listing.text.index("old/1") < listing.text.index("young")
        for label in ("Failing", "&gt; 1 h"):
            stuck = text_of(visitor.click(listing, label))
            assert ("as instructed" in stuck, "young" in stuck) == (True, False)

        page = visitor.click(listing, "old/1")
        assert "later+&lt;b&gt;" in page.text
        assert "Replay 1 event?" in visitor.click(page, "Replay").text
        assert "durable.begun" in visitor.click(page, "Show chain").text
        assert "is due now" in visitor.submit(visitor.click(page, "Fire")).text
        idle(app)
        assert "timeout" not in logs(app.engine)["old/1"]  # it waits for the dead letter
        app.subscribers.named("durable.trip").skip([failed.event_id], by="ops", reason="a test")
        idle(app)
    assert "timeout" in logs(app.engine)["old/1"]


def test_cancelling_needs_a_token_a_writable_console_and_the_confirmed_timer(shop, caplog):
    remind(shop.app, "<b>")
    visitor, reader = visitor_of(shop.app), visitor_of(shop.app, read_only=True)
    page = visitor.click(visitor.get("/timers"), "Cancel")
    reader.client.cookies = visitor.client.cookies

    assert "<b>" not in page.text
    assert visitor.submit(page, csrf="0" * 64).status_code == 403
    assert reader.submit(page).status_code == reader.get(page.url).status_code == 403
    assert "/confirm" not in reader.get("/timers").text
    assert visitor.submit(page, action="x").status_code == 400
    assert visitor.submit(page, id="é").status_code == 400
    remind(shop.app, "<b>")
    assert visitor.submit(page, reason=" ").status_code == 400
    missed = visitor.submit(page, reason="obsolete")
    assert ("Nothing was changed" in missed.text, timer_names(shop.engine)) == (True, ["<b>"])

    cancelled = visitor.submit(visitor.click(missed, "Cancel"), reason="obsolete")
    assert "Cancelled the timer" in cancelled.text
    assert timer_names(shop.engine) == []
    assert "cancel (timer) by 'operator'" in caplog.text


def test_the_overview_leads_to_overdue_timers(shop):
    remind(shop.app, *map(str, range(52)))
    visitor, past = visitor_of(shop.app), dt.datetime.now(dt.UTC) - HOUR
    assert "overdue" not in visitor.get("/").text
    change(shop.engine, TABLES.timers, TABLES.timers.c.name != "0", due_at=past, fire_at=past)

    page = visitor.click(visitor.click(visitor.get("/"), "51 overdue scheduled events"), "Next")

    assert page.text.count("durable.step") == page.text.count("1 h overdue") == 1
    assert "&lt;i&gt;" in visitor.click(page, "durable.step").text
    for path in ("/timers?after=x", "/sagas?after=x", "/timers?event_type=%00", "/sagas?age=x"):
        assert visitor.get(path).status_code == 400


@pytest.mark.parametrize("subscribers", [lambda _: None, SubscriberOperations])
def test_the_pages_are_empty_without_the_tables(store, subscribers):
    visitor = visitor_of(store, subscribers=subscribers(store))

    assert "No scheduled events" in visitor.get("/timers").text
    assert "No sagas" in visitor.get("/sagas").text
    assert visitor.get("/timer?id=1").status_code == visitor.get("/saga").status_code == 404
