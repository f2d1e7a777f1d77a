"""An aggregate's timeline in Python, on the command line and in the console."""

import attrs
import pytest
import sqlalchemy as sa

from tests.adapters.cli.test_commands import on
from tests.adapters.sqlalchemy.operations.history.archiving_shop import ARCHIVE
from tests.support.console_visitor import text_of, visitor_of
from tests.support.durable.service import Step, on_every_database
from tests.support.durable.store_steps import SHIP
from tests.support.durable.workflow import Parcel

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

PAGE = "/history?aggregate_type=order&aggregate_id=a"


@pytest.fixture
def history(cli, shop, monkeypatch):
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", shop.url)
    shop.send("a1 b1")
    shop.handle("a1 b1")
    shop.archive()
    shop.send("a2")
    shop.fail("a2")


@on_every_database
@pytest.mark.usefixtures("history")
def test_it_combines_the_archive_the_outbox_and_the_deliveries(shop):
    for table in (shop.table, ARCHIVE):
        shop.backdate(table, "created_at")
    shop.receive("a3")

    newest = shop.timeline(limit=2)
    oldest = shop.timeline(limit=1, offset=newest.next_offset)

    assert (newest.total, oldest.next_offset) == (3, None)
    assert [
        (event.message_id, event.location, event.payload, delivery.status)
        for event in oldest.events + newest.events
        for delivery in event.deliveries
    ] == [
        ("a1", "archive", '"secret-a"', "DONE"),
        ("a2", "outbox", '"secret-a"', "FAILED"),
        ("a3", "deliveries", '"secret-a"', "PENDING"),
    ]
    assert not shop.timeline(offset=4).events


def test_without_an_archive_it_finds_unordered_deliveries_of_purged_events(shop):
    shop.store.register([attrs.evolve(SHIP, is_ordered=False)])
    ARCHIVE.drop(shop.engine)
    shop.handle("a1")
    shop.send("a2")

    assert shop.timeline().total == 2


@pytest.mark.usefixtures("history")
def test_the_archive_the_deliveries_and_the_timers_are_read_by_index(shop):
    plans = set()

    def explain(_connection, cursor, statement, parameters, *_):
        if statement.startswith(("SELECT", "UPDATE")) and isinstance(parameters, tuple):
            plan = cursor.connection.execute(f"EXPLAIN QUERY PLAN {statement}", parameters)
            plans.update(step[-1] for step in plan)

    shop.store.register([attrs.evolve(SHIP, is_ordered=False)])
    sa.event.listen(sa.Engine, "before_cursor_execute", explain)
    try:
        shop.timeline()
        assert "durable_delivery_status" not in str(plans)
        shop.erase(discard_unfinished=True)
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", explain)

    scanned = {step.split()[1] for step in plans if step.startswith("SCAN")}
    assert "outbox_message" in scanned
    assert scanned.isdisjoint({"outbox_archive", "durable_delivery", "durable_timer"})


@pytest.mark.parametrize(
    ("database", "driver"),
    [("sqlite", "aiosqlite"), on("postgresql", "asyncpg"), on("mariadb", "aiomysql")],
    indirect=["database"],
)
@pytest.mark.usefixtures("history")
def test_the_commands_need_only_an_async_url(cli, shop, database, driver, monkeypatch):
    url = database.url.set(drivername=f"{database.name}+{driver}")
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", url.render_as_string(hide_password=False))

    erased = cli("history erase order a --reason asked --discard-unfinished --yes")

    assert "erased 1 row in outbox_archive" in erased.out
    assert "backups" in erased.out
    assert not shop.columns_with()
    shown = cli("history show order a --json").json["events"]
    assert [(event["is_erased"], event["payload"]) for event in shown] == [(True, None)] * 2


@pytest.mark.usefixtures("history")
def test_the_commands_explain_what_they_do_not_do(cli, shop):
    before = shop.dump()
    erase = "history erase order a --reason asked"

    shown = " ".join(cli("history show order a").out.split())
    assert "step SENT (archived) 1 a1" in shown
    assert "ship FAILED HTTP 503" in shown
    cli(f"{erase} --yes").assert_error(1, "pass --discard-unfinished")
    assert "discards 1 event FAILED" in cli(f"{erase} --discard-unfinished", typed="n").err
    assert cli(f"{erase} --discard-unfinished --dry-run --yes --json").json["dry_run"]
    cli("history erase Order a --reason asked").assert_error(1, "must match exactly")
    cli("history erase --reason asked order", "a ").assert_error(2, "trailing space")
    assert shop.dump() == before
    shop.erase(discard_unfinished=True)
    assert "was erased" in cli("replay a2 --out-of-order").err


@pytest.mark.usefixtures("history")
def test_the_console_shows_the_timeline_before_and_after_an_erasure(shop):
    visitor = visitor_of(shop.app)

    page = visitor.click(visitor.get("/message?id=a2"), "Show history")

    for text in ("Published Archived", "ship · done", "ship : HTTP 503", "secret-a"):
        assert text in text_of(page)
    only_outbox = text_of(visitor_of(shop.outbox).get(PAGE))
    assert "2 events" in only_outbox
    assert "HTTP 503" not in only_outbox
    assert visitor.get(f"{PAGE}%00").status_code == 400
    shop.erase(discard_unfinished=True)
    assert "Erased Archived" in text_of(visitor.get(PAGE))
    for path in ("/message?", "/chain?", "/subscriber/message?subscriber=ship&"):
        assert visitor.get(f"{path}id=a2&consumer_group=shop").status_code == 200


def test_an_aggregate_with_only_a_timer_has_a_timeline(cli, shop):
    with shop.app.session() as session, session.begin():
        parcel = Parcel(id=7)
        parcel.remind("call")
        session.add(parcel)

    page = visitor_of(shop.app).get("/history?aggregate_type=durable.parcel&aggregate_id=7")

    assert "reminder" in text_of(page)
    assert Step.event_type in cli("history show durable.parcel 7 --database", shop.url).out
