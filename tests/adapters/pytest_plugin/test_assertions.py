"""``assert_events``, and what loading the plugin imports."""

import pytest

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_pytest import assert_events
from tests.support.script import run_program


class Credited(DomainEvent, name="tester.credited"):
    cents: int


class Debited(DomainEvent, name="tester.debited"):
    cents: int


class Account(AggregateRoot, name="tester.account"): ...


def credited(cents=1, **fields):
    return Credited(aggregate_id="a", cents=cents, **fields)


def test_id_time_and_position_are_ignored_and_the_aggregate_keeps_its_events():
    account = Account(id="a")
    account.collect_event(credited(1).placed_at(3, 1), operation="pay")
    account.collect_event_later(lambda: credited(2))

    assert_events(account, [credited(1), credited(2)])

    assert len(account.triggered_events) == 2


def test_a_failure_shows_a_diff():
    with pytest.raises(AssertionError) as raised:
        assert_events([credited(499)], [credited(500)])

    assert str(raised.value).splitlines() == [
        "events differ (- expected 1, + actual 1):",
        "  Credited(",
        "      aggregate_id='a',",
        "-     cents=500,",
        "+     cents=499,",
        "  )",
    ]


@pytest.mark.parametrize(
    "expected",
    [
        [credited(1)],
        [credited(2), credited(1)],
        [credited(1), Debited(aggregate_id="a", cents=2)],
        [credited(1), Credited(aggregate_id="b", cents=2)],
        [credited(1), credited(2, operation_code="pay")],
    ],
)
def test_number_order_class_aggregate_and_an_expected_operation_matter(expected):
    with pytest.raises(AssertionError, match="events differ"):
        assert_events([credited(1), credited(2)], expected)


@pytest.mark.parametrize("expected", [credited(), [Credited], "", None])
def test_expected_must_be_a_list_of_events(expected):
    with pytest.raises(TypeError, match="expected must be a list of events"):
        assert_events([], expected)


@pytest.mark.extended
def test_the_plugin_imports_the_library_only_on_use_and_works_with_the_core_alone():
    done = run_program("tests.adapters.pytest_plugin.programs.assertions:use_without_extras")

    assert 'pip install ".[app]"' in done.stderr.splitlines()[-1], done.stderr
