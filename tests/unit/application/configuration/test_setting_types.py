"""Parsing of each supported setting type."""

import datetime as dt
from decimal import Decimal
from pathlib import Path

import attrs
import pytest

from pragmatic_ddd.application.configuration import (
    MappingConfigurationSource,
    bind,
    duration,
)
from pragmatic_ddd.errors import ConfigurationError
from tests.unit.application.configuration.sample_configs import Color, Everything


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("250us", dt.timedelta(microseconds=250)),
        ("250ms", dt.timedelta(milliseconds=250)),
        ("30s", dt.timedelta(seconds=30)),
        ("30sec", dt.timedelta(seconds=30)),
        ("1.5s", dt.timedelta(seconds=1.5)),
        ("5m", dt.timedelta(minutes=5)),
        ("5min", dt.timedelta(minutes=5)),
        (" 5 MIN ", dt.timedelta(minutes=5)),
        ("2h", dt.timedelta(hours=2)),
        ("7d", dt.timedelta(days=7)),
        ("7 days", dt.timedelta(days=7)),
        ("1w", dt.timedelta(days=7)),
        ("1h30m", dt.timedelta(minutes=90)),
        ("1 minute 3 s 5ms", dt.timedelta(seconds=63.005)),
        ("PT5M", dt.timedelta(minutes=5)),
        ("pt0.5s", dt.timedelta(seconds=0.5)),
        ("P1DT2H3M4.5S", dt.timedelta(days=1, hours=2, minutes=3, seconds=4.5)),
        ("P7D", dt.timedelta(days=7)),
        ("0s", dt.timedelta()),
    ],
)
def test_a_duration_is_read_with_its_unit(text: str, expected: dt.timedelta) -> None:
    assert duration(text) == expected


@pytest.mark.parametrize(
    "text",
    ["", "30", "s", "-5s", "5 months", "1e3s", "P", "PT", "P1DT", "1M15d", "1h1h", "1h30", "nan s"],
)
def test_an_invalid_duration_is_rejected_with_examples(text: str) -> None:
    with pytest.raises(ValueError, match="a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M"):
        duration(text)


@pytest.mark.parametrize("text", ["9999999999999d", "P999999999999D"])
def test_a_duration_that_no_timedelta_can_hold_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="less than a billion days"):
        duration(text)


def read(name: str, value: object) -> object:
    source = MappingConfigurationSource({f"all.{name}": value})
    return getattr(bind(Everything, source, prefix="all"), name)


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("color", "r", Color.RED),
        ("color", "red", Color.RED),
        ("color", "Dark-Blue", Color.DARK_BLUE),
        ("color", "2", Color.DARK_BLUE),
        ("color", 2, Color.DARK_BLUE),
        ("color", Color.RED, Color.RED),
        ("colors", "red, 2", (Color.RED, Color.DARK_BLUE)),
        ("colors", ["red", 2], (Color.RED, Color.DARK_BLUE)),
        ("colors", " ", ()),
        ("waits", "1s,2min", [dt.timedelta(seconds=1), dt.timedelta(minutes=2)]),
        ("hosts", "b, a,b", frozenset({"a", "b"})),
        ("hosts", {"a"}, frozenset({"a"})),
        ("limit", "0.10", Decimal("0.10")),
        ("limit", 7, Decimal(7)),
        ("limit", Decimal("1.5"), Decimal("1.5")),
        ("since", "2026-01-31T12:00:00Z", dt.datetime(2026, 1, 31, 12, tzinfo=dt.UTC)),
        (
            "since",
            dt.datetime(2026, 1, 31, tzinfo=dt.UTC),
            dt.datetime(2026, 1, 31, tzinfo=dt.UTC),
        ),
        ("since", "2026-01-31+08:00", dt.datetime(2026, 1, 30, 16, tzinfo=dt.UTC)),
        ("day", "2026-01-31", dt.date(2026, 1, 31)),
        ("day", dt.date(2026, 1, 31), dt.date(2026, 1, 31)),
        ("folder", "/var/log", Path("/var/log")),
        ("folder", Path("logs"), Path("logs")),
        ("share", 1, 1.0),
        ("share", 0.25, 0.25),
        ("count", 5, 5),
        ("count", " 5 ", 5),
        ("compact", True, True),
        ("text", "", ""),
        ("wait", "5s", dt.timedelta(seconds=5)),
        ("wait", dt.timedelta(seconds=5), dt.timedelta(seconds=5)),
        ("wait", None, None),
    ],
)
def test_a_value_is_read_from_text_or_as_the_type_it_has(
    name: str, value: object, expected: object
) -> None:
    found = read(name, value)

    assert found == expected
    assert type(found) is type(expected)


@pytest.mark.parametrize(
    ("name", "value", "rule"),
    [
        ("color", "green", "expected one of r, 2"),
        ("colors", "red, green", "[1] = 'green': expected one of r, 2"),
        ("colors", "red,,2", "expected a comma-separated list without empty items"),
        ("colors", 2, "expected a comma-separated list without empty items"),
        (
            "waits",
            ["1s", 2],
            "[1] = 2: expected a duration such as 250ms, 30s, 5min, 2h, 7d or PT5M",
        ),
        ("limit", 0.1, 'expected a decimal number (in TOML, quote it: "0.1")'),
        ("limit", "much", 'expected a decimal number (in TOML, quote it: "0.1")'),
        ("limit", "nan", 'expected a decimal number (in TOML, quote it: "0.1")'),
        ("limit", True, 'expected a decimal number (in TOML, quote it: "0.1")'),
        (
            "since",
            "2026-01-31T12:00:00",
            "expected a date and time with a UTC offset, such as 2026-01-31T12:00:00Z",
        ),
        (
            "since",
            "then",
            "expected a date and time with a UTC offset, such as 2026-01-31T12:00:00Z",
        ),
        ("day", "yesterday", "expected a date such as 2026-01-31"),
        ("day", dt.datetime(2026, 1, 31, tzinfo=dt.UTC), "expected a date such as 2026-01-31"),
        ("folder", " ", "expected a path"),
        ("folder", 5, "expected a path"),
        ("share", "nan", "expected a number"),
        ("share", True, "expected a number"),
        ("share", [0.5], "expected a number"),
        ("count", 5.0, "expected an integer"),
        ("count", True, "expected an integer"),
        ("compact", 2, "expected true or false"),
        ("text", 5, "expected a quoted string"),
    ],
)
def test_a_value_of_another_type_is_rejected_with_the_rule(
    name: str, value: object, rule: str
) -> None:
    with pytest.raises(ConfigurationError) as caught:
        read(name, value)

    assert caught.value.problems == (f"all.{name} = {value!r}: {rule}",)


@pytest.mark.parametrize("kind", [tuple[int, str], tuple[int], tuple[()], int | str, bytes, set])
def test_an_unsupported_setting_type_is_named(kind: type) -> None:
    odd = attrs.make_class("Odd", {"part": attrs.field(type=kind, default=None)}, frozen=True)

    with pytest.raises(TypeError, match=r"^odd\.part: unsupported setting type"):
        bind(odd, MappingConfigurationSource({"odd.part": "a"}), prefix="odd")
