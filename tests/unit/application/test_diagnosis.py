"""A problem and its fix, as a value and as the attributes of an error."""

import pickle

import attrs

from pragmatic_ddd.application.diagnosis import Finding, Problem, Severity, problem_of, warning
from pragmatic_ddd.errors import ConfigurationError


def test_a_problem_is_written_with_its_fix():
    assert (
        str(Problem("the disk is full", "free some space")) == "the disk is full: free some space"
    )


def test_a_finding_is_a_problem_that_belongs_to_a_check():
    finding = Finding.of("broker", warning("slow", "wait"))

    assert isinstance(finding, Problem)
    # The JSON output of `doctor` has these keys, in this order.
    assert list(attrs.asdict(finding, filter=attrs.filters.exclude("deploy_severity")).items()) == [
        ("check", "broker"),
        ("severity", Severity.WARNING),
        ("problem", "slow"),
        ("fix", "wait"),
    ]


def test_a_printed_finding_shows_its_check_and_severity():
    finding = Finding.of("broker", warning("slow", "wait"))

    assert str(finding) == (
        "Finding(check='broker', severity=<Severity.WARNING: 'warning'>, "
        "problem='slow', fix='wait')"
    )


def test_punctuation_does_not_decide_where_the_fix_of_an_error_begins():
    error = ConfigurationError(["url: a; b: c; set d: e; or f"]).with_fix("set d: e; or f")

    assert problem_of(error, default_fix="unused") == Problem("url: a; b: c", "set d: e; or f")


def test_an_error_without_a_fix_is_not_split():
    error = ConfigurationError(["url: timed out; retried"])

    assert problem_of(error, default_fix="wait") == Problem("url: timed out; retried", "wait")


def test_the_fix_of_an_error_survives_pickling():
    error = ConfigurationError(["no group: pass group="])
    error.with_fix("pass group=", command_line="pass --group")

    copy = pickle.loads(pickle.dumps(error))

    assert (copy.fix, copy.command_line_fix) == ("pass group=", "pass --group")
