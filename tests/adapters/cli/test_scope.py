"""``list``, ``replay`` and ``skip`` cover the dead letters of the outbox and of all subscribers."""

import datetime as dt
import json

import pytest
import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.operations import aggregate_index
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.adapters.sqlalchemy.operations.test_outbox_operations import fail, send
from tests.support.databases import user_with
from tests.support.durable.service import (
    GROUP,
    TABLES,
    change,
    on_every_database,
    on_postgresql,
    rows,
)
from tests.support.durable.store_steps import MAIL, claim, events, finish

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

EVERY_DEAD_LETTER = {(None, "o-1"), ("ship", "a1"), ("ship", "b1"), ("mail", "a1")}


@pytest.fixture
def run(cli, shop, monkeypatch):
    """One dead letter is in the outbox, and three are in subscribers. ``mail`` has handled b1."""
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", shop.url)
    monkeypatch.setitem(globals(), "APP", shop.app)
    fail(shop.app.store, "o-1")
    shop.store.register([MAIL])
    shop.fail("a1 b1")
    first, second = sorted(claim(shop.store, "mail"), key=lambda queue: queue.deliveries[0].id)
    first.result = DEAD
    shop.store.release([first])
    finish(shop.store, [second])
    return cli


def listed(run, options="--status failed"):
    messages = run(f"list --json {options}").json["messages"]
    return [(message["subscriber"], message["message_id"]) for message in messages]


def record_group(shop, group):
    """Record the group for which the senders of the outbox store deliveries."""
    table = shop.app.store.internals.destination.table
    values = {"outbox": "outbox_message", "destination": "custom", "consumer_group": group}
    with shop.engine.begin() as connection:
        connection.execute(table.delete())
        connection.execute(table.insert().values(values))


def words(text):
    return " ".join(text.split())


@on_every_database
def test_list_has_every_dead_letter_and_options_only_filter_them(run):
    assert set(listed(run)) == EVERY_DEAD_LETTER
    assert listed(run, "--status failed --subscriber mail") == [("mail", "a1")]
    assert listed(run, "--status failed --outbox") == [(None, "o-1")]
    assert set(listed(run, "--error 503")) == EVERY_DEAD_LETTER - {(None, "o-1")}
    assert listed(run, "--status done") == [("mail", "b1")]
    assert listed(run, "--status sent") == []
    assert listed(run, "--unconfirmed") == []
    text = words(run("list --status failed").out)
    assert "(outbox) FAILED" in text
    assert "mail FAILED HTTP 503" in text


def test_each_row_has_the_outcome_of_its_own_subscriber(run):
    messages = run("list --json --status failed --status done --aggregate b").json["messages"]

    outcomes = {(item["group"], item["subscriber"], item["outcome"]) for item in messages}
    assert outcomes == {(GROUP, "ship", "failed"), (GROUP, "mail", "done")}


@on_every_database
def test_a_plain_list_adds_the_unfinished_events_that_are_not_in_the_outbox(run, shop):
    send(shop.app.store, "s-1")
    shop.store.store(events("s1", message_id="s-1"))

    assert set(listed(run, "")) == EVERY_DEAD_LETTER | {(None, "s-1")}
    assert len(listed(run, "")) == 5


@on_every_database
@pytest.mark.parametrize("order", ["", "--newest-first"])
def test_pages_merge_both_tables_by_time_and_show_each_row_once(run, shop, order):
    fail(shop.app.store, "p-1")
    outbox = shop.app.store.table
    start = dt.datetime(2026, 3, 14, tzinfo=dt.UTC)
    stored = [(TABLES.deliveries, "a1"), (outbox, "o-1"), (TABLES.deliveries, "b1")]
    for day, (table, message_id) in enumerate([*stored, (outbox, "p-1")]):
        at = start + dt.timedelta(days=day)
        change(shop.engine, table, table.c.message_id == message_id, created_at=at)
    change(shop.engine, TABLES.deliveries, TABLES.deliveries.c.subscriber == "mail", status="DONE")
    seen = []
    after = ""

    for _ in range(4):
        page = run(f"list --json --status failed --limit 1 {order} {after}").json
        seen += [message["message_id"] for message in page["messages"]]
        after = f"--after-id {page['next_after_id']}"

    assert page["next_after_id"] is None
    assert seen == ["a1", "o-1", "b1", "p-1"][:: -1 if order else 1]


@on_every_database
def test_replay_all_replays_every_dead_letter_after_one_question(run):
    assert run("replay --all --dry-run").out == "would replay 4 dead letters\n"
    assert run("replay --all", typed="n\n").code == 1
    assert set(listed(run)) == EVERY_DEAD_LETTER

    result = run("replay --all", typed="y\n")

    assert (result.code, result.out) == (0, "replayed 4 dead letters\n")
    assert result.err.count("[y/N]") == 1
    assert "selected: 1 in the outbox, " in result.err
    assert f"2 of subscriber ship in group {GROUP}" in result.err
    assert listed(run) == []


@pytest.mark.parametrize(
    ("options", "replayed"),
    [
        ("--all --outbox", {(None, "o-1")}),
        ("--all --subscriber mail", {("mail", "a1")}),
        ("--aggregate b", {("ship", "b1")}),
        ("a1", {("ship", "a1"), ("mail", "a1")}),
        ("b1 o-1", {("ship", "b1"), (None, "o-1")}),
    ],
)
def test_replay_changes_only_what_it_selects(run, options, replayed):
    result = run(f"replay {options} --yes --json").json

    assert (result["matched"], result["changed"]) == (len(replayed), len(replayed))
    assert sorted(result["message_ids"]) == sorted(key for _, key in replayed)
    assert {
        (item["subscriber"], key) for item in result["subscribers"] for key in item["message_ids"]
    } == replayed - {(None, "o-1")}
    assert set(listed(run)) == EVERY_DEAD_LETTER - replayed


def test_more_ids_need_no_more_statements(run):
    def count_statements(ids):
        statements = []

        def record(*call):
            statements.append(call)

        sa.event.listen(sa.Engine, "before_cursor_execute", record)
        try:
            run("replay --dry-run", *ids)
        finally:
            sa.event.remove(sa.Engine, "before_cursor_execute", record)
        return len(statements)

    assert count_statements(["a1", *map(str, range(50))]) == count_statements(["a1"])


def test_replay_takes_the_retries_of_subscribers_only_on_request(run, shop):
    shop.fail("c1", RETRY)

    assert run("replay --aggregate c --dry-run --json").json["matched"] == 0
    assert run("replay --aggregate c --retrying --yes --json").json["changed"] == 1
    assert [queue.deliveries[0].message.message_id for queue in claim(shop.store)] == ["c1"]


def test_replay_says_what_became_of_an_id_that_is_not_a_dead_letter(run):
    run("replay b1")

    result = run("replay b1")

    assert result.code == 1
    assert "it is DONE for subscriber mail, PENDING for subscriber ship" in result.err


@pytest.mark.parametrize("option", [f"--app {__name__}:APP", f"--group {GROUP}"])
@pytest.mark.parametrize("selection", ["--all", "a1 z1"])
def test_another_service_in_the_same_tables_keeps_its_dead_letters(run, shop, option, selection):
    shop.fail("z1", store=shop.store_of("other"))
    assert "other ship FAILED" in words(run("list --status failed").out)

    run(f"replay {selection} --yes {option}")

    query = "SELECT message_id FROM durable_delivery WHERE status = 'FAILED'"
    assert {"a1", "z1"} & {row[0] for row in rows(shop.engine, query)} == {"z1"}


@pytest.mark.parametrize("own_group", [GROUP, None], ids=["service", "wired by hand"])
def test_one_command_does_not_change_the_work_of_two_services(run, shop, own_group):
    record_group(shop, own_group)
    shop.fail("z1", store=shop.store_of("other"))
    before = listed(run)

    for command in (
        "replay --all",
        "replay z1",
        "replay --all --group other",
        "skip --all --group other --reason test",
        f"skip --all --group other --reason test --app {__name__}:APP",
    ):
        result = run(f"{command} --yes")
        assert (result.code, listed(run)) == (2, before), command
        assert "does not belong to outbox outbox_message" in result.err

    assert run("replay --all --subscriber ship --group other --yes --json").json["changed"] == 1
    assert run("replay --all --outbox --yes --json").json["changed"] == 1
    assert run("replay --all --yes").code == (0 if own_group else 2)


def test_the_list_of_an_id_says_in_json_that_it_has_reached_a_limit(run, monkeypatch):
    assert not run("list --aggregate a --json").json["is_partial"]
    monkeypatch.setattr(aggregate_index, "NEARBY_IDS", 1)

    assert run("list --aggregate a --json").json["is_partial"]


def test_the_pages_of_an_id_do_not_shift_if_its_rows_change(run, shop):
    shop.store.store(events("c1 c2 c3"))
    oldest = run("list --aggregate c --limit 1 --json").json
    newest = run("list --aggregate c --limit 1 --json --newest-first").json

    shop.store.store(events("c4"))

    rest = listed(run, f"--aggregate c --newest-first --after-id {newest['next_after_id']}")
    assert [message_id for _, message_id in rest] == ["c2", "c1"]
    rest = listed(run, f"--aggregate c --after-id {oldest['next_after_id']}")
    assert [message_id for _, message_id in rest] == ["c2", "c3", "c4"]
    run("list --aggregate c --after-id 2").assert_error(2, "--after-id: expected")


@on_every_database
@pytest.mark.parametrize("selection", ["--all", "o-1 a1 b1"])
def test_skip_names_the_dead_letters_of_subscribers_and_fails(run, selection):
    assert run(f"skip {selection} --reason test --dry-run").code == 1

    result = run(f"skip {selection} --reason test --yes --json")

    report = json.loads(result.out)
    assert (result.code, report["changed"], report["message_ids"]) == (1, 1, ["o-1"])
    left = {item["subscriber"]: item["message_ids"] for item in report["needs_subscriber"]}
    assert left == {"ship": ["a1", "b1"], "mail": ["a1"]}
    assert f"pass --subscriber mail --group {GROUP}" in result.err
    assert set(listed(run)) == EVERY_DEAD_LETTER - {(None, "o-1")}


def test_skip_succeeds_if_it_leaves_no_selected_dead_letter(run):
    assert run("skip --all --outbox --reason test --yes --json").json["changed"] == 1
    assert run("skip --error unknown --reason test --json").json["matched"] == 0
    assert run("skip --all --subscriber ship --reason test --yes --json").json["changed"] == 2


def test_dead_letters_counts_those_that_it_does_not_cover(run):
    result = run(f"dead-letters list --app {__name__}:APP")

    result.assert_error(2, "the database has 4: run `pragmatic-ddd list --status failed --app ")


def test_a_group_without_subscribers_is_named_in_the_list_of_an_id(run):
    run("list --aggregate a --group typo").assert_error(1, "no subscriber in group")


def test_conflicting_options_are_named(run):
    run("replay --all --outbox --subscriber ship").assert_error(2, "--outbox excludes")
    run("list --outbox --status done").assert_error(2, "got DONE")
    run("list --outbox --field a=1").assert_error(2, "--outbox applies to one")
    for position in ("1:", "1:2:3", "x", "9" * 19):
        run(f"list --after-id {position}").assert_error(2, "--after-id: expected")


@on_postgresql
def test_replay_all_does_not_succeed_while_dead_letters_may_be_hidden(run, shop):
    grant = "SELECT, UPDATE ON outbox_message, outbox_destination"

    with user_with(shop.engine, grant) as url:
        record_group(shop, GROUP)
        run("replay --all --yes --database", url).assert_error(1, "or pass --outbox")
        assert run("replay --all --outbox --dry-run --json --database", url).json["matched"] == 1
        for options in ("--status failed", "--aggregate a"):
            assert run(f"list {options} --json --database", url).json["is_partial"]
        assert not run("list --outbox --json --database", url).json["is_partial"]
        assert "may not read" in run("replay o-1 --dry-run --database", url).err
        record_group(shop, None)  # an outbox that is wired by hand has no subscribers
        assert run("replay --all --yes --json --database", url).json["changed"] == 1
