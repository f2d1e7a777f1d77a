"""How the commands read ages and dates, and what they say about a cutoff."""

import datetime as dt
import io
import sys
import time

import pytest
import sqlalchemy as sa

from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.options import parse_time
from tests.adapters.cli.test_commands import cli, module, pass_time, store
from tests.adapters.sqlalchemy.operations.test_outbox_operations import fail, send
from tests.support.console_visitor import text_of, visitor_of

__all__ = ["cli", "module", "store"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

HOUR = dt.timedelta(hours=1)
AROUND_PI_DAY = {
    "before-1": dt.datetime(2026, 3, 13, 23, 59, 59, 999_999, dt.UTC),
    "first-1": dt.datetime(2026, 3, 14, tzinfo=dt.UTC),
    "last-1": dt.datetime(2026, 3, 14, 23, 59, 59, 999_999, dt.UTC),
    "after-1": dt.datetime(2026, 3, 15, tzinfo=dt.UTC),
}


def move_around_pi_day(store, column):
    with store.engine.begin() as connection:
        for message_id, instant in AROUND_PI_DAY.items():
            update = sa.update(store.table).filter_by(message_id=message_id)
            connection.execute(update.values({column: instant}))


def listed(cli, words=""):
    return [message["message_id"] for message in cli(f"list --json {words}").json["messages"]]


@pytest.mark.parametrize("age", ["6M", " 6 M ", "1.5M"])
@pytest.mark.parametrize(
    "command",
    [
        "purge --yes --older-than",
        "purge --dry-run --older-than",
        "skip --reason old --yes --until",
        "skip --reason old --yes --since",
        "dead-letters discard --yes --until",
    ],
)
def test_a_command_that_deletes_rejects_an_age_that_could_mean_months(cli, store, command, age):
    send(store, "a-1")
    fail(store, "b-1")
    pass_time(store, HOUR)
    before = cli("list --json").json

    cli(command, age).assert_error(2, "could mean minutes or months")

    assert cli("list --json").json == before


@pytest.mark.parametrize("age", ["6m", "6min", "6MIN", "PT6M"])
def test_the_other_spellings_of_minutes_still_purge(cli, store, age):
    send(store, "old-1")
    pass_time(store, HOUR)
    send(store, "new-1")

    result = cli("purge --yes --older-than", age)

    assert (result.code, listed(cli)) == (0, ["new-1"])
    assert "months" not in result.err


@pytest.mark.parametrize(
    "command",
    [
        "list --since",
        "list --until",
        "replay --yes --until",
        "resend --yes --since",
        "sagas list --older-than",
        "doctor --long-transaction",
        "cdc status --wait",
        "dead-letters list --since",
        "dead-letters redrive --yes --until",
    ],
)
def test_the_other_commands_warn_and_read_minutes(cli, store, command):
    warning = f"warning: {command.split()[-1]} 6M means minutes, not months"

    in_minutes = cli(command, "6min")
    ambiguous = cli(command, "6M")

    assert warning not in in_minutes.err
    assert ambiguous.err.count(warning) == 1
    assert ambiguous.code == in_minutes.code


@pytest.mark.parametrize("day", ["2026-03-14", "20260314"])
def test_a_date_covers_its_whole_day(cli, store, day):
    fail(store, *AROUND_PI_DAY)
    move_around_pi_day(store, "created_at")
    that_day = f"--since {day} --until {day}"

    assert listed(cli, that_day) == ["first-1", "last-1"]
    for command in ("replay", "skip --reason old"):
        result = cli(f"{command} {that_day} --dry-run --json").json
        assert result["message_ids"] == ["first-1", "last-1"]


def test_midnight_is_still_a_time(cli, store):
    fail(store, *AROUND_PI_DAY)
    move_around_pi_day(store, "created_at")

    assert listed(cli, "--until 2026-03-14T00:00") == ["before-1", "first-1"]
    assert len(listed(cli, "--until 9999-12-31")) == 4


def test_resend_covers_the_whole_day(cli, store):
    send(store, *AROUND_PI_DAY)
    move_around_pi_day(store, "sent_at")

    result = cli("resend --since 2026-03-14 --until 2026-03-14", typed="y\n")

    assert "to 2026-03-14T23:59:59.999999+00:00? [y/N]" in result.err
    assert listed(cli, "--status pending") == ["first-1", "last-1"]


def test_the_console_reads_a_date_in_the_same_way(store):
    send(store, *AROUND_PI_DAY)
    move_around_pi_day(store, "created_at")

    page = visitor_of(store).get("/messages?since=2026-03-14&until=2026-03-14")

    assert [name for name in AROUND_PI_DAY if name in text_of(page)] == ["first-1", "last-1"]


@pytest.mark.parametrize("mode", ["", "--dry-run", "--yes", "--yes --json"])
@pytest.mark.parametrize("command", ["replay", "skip --reason old"])
def test_a_filtered_change_prints_its_cutoff_first(cli, store, command, mode):
    fail(store, *AROUND_PI_DAY)
    move_around_pi_day(store, "created_at")

    result = cli(f"{command} --since 2026-03-14T08:00+08:00 --until 2026-03-14 {mode}", typed="y\n")

    assert result.err.startswith(
        "cutoff: stored at or after 2026-03-14T00:00:00Z and at or before 2026-03-14T23:59:59Z\n"
    )
    assert "cutoff" not in result.out


def test_purge_prints_its_cutoff_before_it_asks(cli, store, module):
    send(store, "a-1")
    pass_time(store, 24 * 8 * HOUR)
    cli("schema --create")
    command = f"purge --older-than 7d --app {module}:app"

    result = cli(command, "--json", typed="y\n")

    cutoff = dt.datetime.fromisoformat(result.json["until"])
    assert abs(dt.datetime.now(dt.UTC) - dt.timedelta(days=7) - cutoff) < HOUR
    before_question = result.err.partition("Purge")[0]
    assert f"cutoff: finished at or before {cutoff:%Y-%m-%dT%H:%M:%S}Z\n" in before_question


def test_purge_keeps_its_cutoff_while_it_waits_for_the_confirmation(cli, store, monkeypatch):
    class SlowOperator(io.StringIO):
        def readline(self):
            time.sleep(2)  # far more than the time between two statements of the purge
            send(store, "later-1")
            return "y\n"

    send(store, "a-1")
    pass_time(store, HOUR)
    monkeypatch.setattr(sys, "stdin", SlowOperator())

    assert main(["purge", "--older-than", "0s"]) == 0

    assert store.find("a-1") is None
    assert store.find("later-1") is not None


@pytest.mark.parametrize(
    ("option", "text", "expected"),
    [
        ("--since", "2026-03-14+08:00", "2026-03-13T16:00Z"),
        ("--until", "2026-03-14+08:00", "2026-03-14T15:59:59.999999Z"),
        ("--since", "2026-03-14-05:00", "2026-03-14T05:00Z"),
        ("--since", "20260314+0800", "2026-03-13T16:00Z"),
        ("--since", "2026-03-14Z", "2026-03-14T00:00Z"),
        ("--until", "2026-03-14 08:00", "2026-03-14T08:00Z"),
        ("--since", "1h30m", "2026-03-14T10:30Z"),
    ],
)
def test_a_time_is_read_as_it_is_meant(option, text, expected):
    now = dt.datetime(2026, 3, 14, 12, tzinfo=dt.UTC)

    assert parse_time(option, text, lambda: now) == dt.datetime.fromisoformat(expected)
