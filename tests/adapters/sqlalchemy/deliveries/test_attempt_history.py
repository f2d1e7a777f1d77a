"""A delivery's traceback column keeps the errors of its recent attempts."""

import datetime as dt
import re

import attrs

from pragmatic_ddd_sqlalchemy.deliveries.attempt_history import MAX_TRACEBACK_LENGTH, with_attempt
from tests.adapters.sqlalchemy.operations.conftest import shop
from tests.adapters.sqlalchemy.operations.shop import DEAD, RETRY
from tests.support.durable.service import on_every_database, rows
from tests.support.durable.store_steps import claim, events, finish

__all__ = ["shop"]

NOW = dt.datetime(2026, 3, 14, 15, 9, 26, tzinfo=dt.UTC)


def fail_again(shop, result):
    (queue,) = claim(shop.store)
    queue.result = attrs.evolve(result, retry_in=dt.timedelta())
    assert not shop.store.release([queue])


def stored(shop):
    ((text,),) = rows(shop.engine, "SELECT traceback FROM durable_delivery")
    return text and re.sub(r"at \d{4}-\S+Z", "at TIME", text)


@on_every_database
def test_the_errors_outlive_retries_and_a_replay_until_the_delivery_is_done(shop):
    shop.store.store(events("a1"))
    fail_again(shop, attrs.evolve(RETRY, error="né\0 🙂", traceback="first"))
    fail_again(shop, attrs.evolve(DEAD, traceback="second"))
    shop.ship.replay(["a1"])
    fail_again(shop, attrs.evolve(RETRY, traceback="third\n\nend"))

    assert stored(shop) == (
        "Recent attempts:\n"
        "  attempt 1 at TIME: né\N{REPLACEMENT CHARACTER} 🙂\n"
        "  attempt 2 at TIME: HTTP 503\n"
        "  attempt 1 at TIME (after a replay): timeout\n"
        "\nthird\n\nend"
    )
    finish(shop.store, claim(shop.store))
    assert stored(shop) is None


def test_an_unreadable_row_keeps_its_earlier_errors(shop):
    shop.store.store(events("a1"))
    fail_again(shop, RETRY)
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("UPDATE durable_delivery SET headers = '{'")

    assert not claim(shop.store)

    _, earlier, latest = stored(shop).splitlines()
    assert earlier == "  attempt 1 at TIME: timeout"
    assert latest.startswith("  attempt 2 (not counted) at TIME: unreadable row")


def test_the_text_is_bounded_and_keeps_the_last_attempts_and_the_end_of_the_traceback():
    huge = attrs.evolve(RETRY, error="line\n\n" * 10_000, traceback="frame\n" * 10_000 + "cause")
    text = None
    for attempt in range(1, 9):
        text = with_attempt(text, attempt, NOW, huge)

    assert re.findall(r"(?m)^  attempt (\d+) at 2026-03-14T15:09:26Z", text) == list("45678")
    assert len(text) == MAX_TRACEBACK_LENGTH
    assert text.endswith("frame\ncause")


def test_failures_that_use_no_attempt_do_not_displace_the_others():
    text = with_attempt("the plain traceback of release 0.5.0", 1, NOW, RETRY)
    for number in range(9):
        outage = attrs.evolve(RETRY, error=f"outage {number}", traceback="", counted=False)
        text = with_attempt(text, 2, NOW, outage)

    assert text.splitlines()[1:] == [
        "  attempt 1 at 2026-03-14T15:09:26Z: timeout",
        "  attempt 2 (not counted) at 2026-03-14T15:09:26Z: outage 8",
    ]
