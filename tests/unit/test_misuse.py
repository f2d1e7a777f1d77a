"""The rule for repeating a misuse warning, and the contents of its record."""

import time

import pytest

from pragmatic_ddd import _misuse
from pragmatic_ddd._misuse import MisuseLog
from tests.support.warning_codes import warning_codes


@pytest.fixture
def log():
    return MisuseLog("shop.checks")


def test_a_record_has_its_code_its_fields_and_the_place_of_the_caller(log, caplog):
    log.always("null-id").warn("event %s is 100%% odd", "e1", extra={"pragmatic_ddd_attempt": 2})

    (record,) = caplog.records
    assert (record.name, record.levelname) == ("shop.checks", "WARNING")
    assert (record.getMessage(), record.pathname) == ("event e1 is 100% odd", __file__)
    assert (record.pragmatic_ddd_code, record.pragmatic_ddd_attempt) == ("null-id", 2)


def test_always_repeats_and_once_repeats_only_for_another_text(log, caplog):
    for name in ("a", "a", "b"):
        log.always("always").warn("%s", name)
        log.once("once").warn("%s", name)

    assert warning_codes(caplog) == ["always", "once", "always", "always", "once"]


def test_a_subject_is_logged_once_for_each_code_whatever_the_text(log, caplog):
    assert not log.has_logged("first", "Order")
    log.once("first", "Order").warn("a")
    log.once("first", "Order").warn("b")
    log.once("first", "Invoice").warn("c")
    log.once("second", "Order").warn("d")

    assert caplog.messages == ["a", "c", "d"]
    assert log.has_logged("first", "Order")


def test_a_scope_has_its_own_memory_which_another_logger_can_share(log, caplog):
    scope = log.scoped()
    other = MisuseLog("shop.other")
    for reporter in (log, scope, other.scoped(scope), other):
        reporter.once("code").warn("100%")

    assert [record.name for record in caplog.records] == [*["shop.checks"] * 2, "shop.other"]


def test_a_lasting_problem_is_logged_again_after_its_interval(log, caplog, monkeypatch):
    for seconds in (0, 59, 60, 119, 120):
        with monkeypatch.context() as patch:
            patch.setattr(time, "monotonic", lambda seconds=seconds: seconds)
            log.once("code", "any", every=60).warn("at %d", seconds)

    assert caplog.messages == ["at 0", "at 60", "at 120"]


def test_the_memory_is_bounded(log, monkeypatch):
    monkeypatch.setattr(_misuse, "_MAX_SUBJECTS", 3)
    for number in range(10):
        log.once("code", number).warn("text")

    assert len(log.logged_at) <= 4
