"""The cron dialects that ``Application.recurring`` accepts, and the form that it stores."""

import datetime as dt

import cronsim
import pytest

from pragmatic_ddd.errors import ConfigurationError
from tests.adapters.app.declarations.test_recurring import run, step
from tests.support.durable.service import timer_rows


@pytest.mark.parametrize(
    ("expression", "stored"),
    [
        ("@daily", "0 0 * * *"),
        (" @WEEKLY ", "0 0 * * 0"),
        ("0 0 3 * * ?", "0 3 * * *"),
        ("0 0 3 ? * FRI#3 *", "0 3 * * FRI#3"),
        ("0 9 * * sat-sun", "0 9 * * sat-7"),
        # As 0.3.0 stores them. Other text would count as an edit.
        ("00 30  02 * * sun-sun", "00 30 02 * * sun-sun"),
        ("0 */60 0-5 L jan-3 1", "*/60 0-5 L jan-3 1"),
    ],
)
def test_the_stored_expression_suits_a_released_relay(app, database, expression, stored):
    run(app, expression, "01-01 00:00")

    assert timer_rows(database, "cron") == [(stored,)]
    assert next(cronsim.CronSim(stored, dt.datetime.now(dt.UTC)))


@pytest.mark.parametrize(
    ("expression", "hint"),
    [
        ("@reboot", "@daily"),
        ("0 0 9 ? * 2-6", "MON-FRI"),
        ("0 0 9 ? * 6L", "ambiguous"),
        ("0 9 * * ? *", "start with the second"),
        ("0 0 9 * * ? 2031", "no year"),
        ("0 9 * * FRI-MON", "split it"),
        ("*/120 * * * *", "exceeds the 60 values of the minute field"),
        ("*/90 * * * * *", "second field"),
        ("0 0/48 * * *", "hour field"),
        ("0 61 9 * * *", "Bad minute"),
    ],
)
def test_an_error_quotes_the_expression_and_explains_it(app, expression, hint):
    with pytest.raises(ConfigurationError, match=hint) as caught:
        app.recurring("report", expression, event=step)

    assert repr(expression) in str(caught.value)


@pytest.mark.parametrize("second", ["00", "15"])
@pytest.mark.parametrize(
    ("times", "expected"),
    [
        (["03-30 12:00", "03-31 01:01"], ["31 03:00+0200"]),
        (["10-26 12:00", "10-27 00:31", "10-27 01:31"], ["27 02:30+0200"]),
    ],
)
def test_a_fixed_second_fires_once_when_the_clocks_change(app, second, times, expected):
    assert run(app, f"{second} 30 02 * * *", *times) == expected


@pytest.mark.parametrize(("now", "expected"), [("14", []), ("15", ["01 02:30+0100"])])
def test_a_fixed_second_is_awaited_within_its_minute(app, now, expected):
    assert run(app, "15 30 2 * * *", "01-01 01:30:10", f"01-01 01:30:{now}") == expected
