"""The headers of a consumer's dead letter."""

import datetime as dt

import pytest

from pragmatic_ddd.application.events import Failure
from pragmatic_ddd.application.events.dead_letter_headers import dead_letter_headers


def test_the_headers_give_attempts_time_and_a_printable_error():
    headers = dead_letter_headers(Failure(ValueError("Größe\n\0a\x9b\ud800b"), attempts=3))

    assert dt.datetime.fromisoformat(headers.pop("dead_letter_at")).tzinfo is dt.UTC
    assert headers == {"dead_letter_attempts": "3", "dead_letter_error": "ValueError: Größe a b"}


def test_the_error_of_a_group_lists_its_members():
    group = ExceptionGroup("tasks failed", [ValueError("no such address")])

    headers = dead_letter_headers(Failure(group))

    assert "ValueError: no such address" in headers["dead_letter_error"]


@pytest.mark.parametrize(("short", "length"), [(False, 2000), (True, 200)])
def test_a_long_error_is_truncated(short, length):
    headers = dead_letter_headers(Failure(ValueError("x" * 5000)), short=short)

    assert len(headers["dead_letter_error"]) == length
