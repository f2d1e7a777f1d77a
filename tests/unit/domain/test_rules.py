from concurrent.futures import ThreadPoolExecutor
from typing import Any

import attrs
import pytest
from hypothesis import given
from hypothesis import strategies as st

from pragmatic_ddd.domain import (
    BrokenRule,
    EntityRule,
    MessageCode,
    RuleCheckResult,
    RuleItem,
    RulePosition,
)
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError

POSITIVE = MessageCode("number.positive", "above 0")
SMALL = MessageCode("number.small", "at most {limit}, not {number}")
GROWS = MessageCode("number.grows", "never smaller than before")


def _no_old() -> int | None:
    raise AssertionError("nobody has asked for the old model")


def test_a_rule_that_holds_breaks_nothing() -> None:
    item = RuleItem[int](POSITIVE, lambda number: number > 0)

    assert item.broken_by(1, _no_old) is None
    assert item.broken_by(0, _no_old) == BrokenRule(POSITIVE)


def test_a_rule_gives_the_parameters_of_its_message() -> None:
    item = RuleItem[int](
        SMALL, lambda number: number <= 9, parameters=lambda number: {"limit": 9, "number": number}
    )

    broken = item.broken_by(12, _no_old)

    assert broken is not None
    assert broken.text == "at most 9, not 12"


def test_a_rule_is_skipped_if_its_when_condition_is_false() -> None:
    item = RuleItem[int](POSITIVE, lambda number: number > 0, when=lambda number: number != -1)

    assert item.broken_by(-1, _no_old) is None
    assert item.broken_by(-2, _no_old) is not None


def test_a_change_rule_receives_the_old_model() -> None:
    item = RuleItem[int](GROWS, change=lambda new, old: new >= old)

    assert item.broken_by(2, lambda: 1) is None
    assert item.broken_by(1, lambda: 2) == BrokenRule(GROWS)


def test_a_change_rule_holds_for_a_new_model() -> None:
    item = RuleItem[int](GROWS, change=lambda new, old: False)

    assert item.broken_by(1, lambda: None) is None


def test_a_skipped_change_rule_does_not_load_the_old_model() -> None:
    item = RuleItem[int](GROWS, change=lambda new, old: False, when=lambda number: False)

    assert item.broken_by(1, _no_old) is None


def test_a_rule_needs_exactly_one_of_check_and_change() -> None:
    with pytest.raises(TypeError, match="exactly one of 'check' and 'change'"):
        RuleItem[int](POSITIVE)
    with pytest.raises(TypeError, match="exactly one of 'check' and 'change'"):
        RuleItem[int](POSITIVE, lambda number: True, change=lambda new, old: True)


def test_a_message_with_parameters_requires_a_parameters_function() -> None:
    with pytest.raises(
        TypeError, match=r"number\.small .* 'parameters' function for limit, number"
    ):
        RuleItem[int](SMALL, lambda number: True)


@pytest.mark.parametrize("name", ["check", "change", "parameters", "when"])
def test_a_non_callable_argument_is_rejected(name: str) -> None:
    arguments: dict[str, Any] = {"check": lambda number: True} | {name: True}
    with pytest.raises(TypeError, match=rf"{name} of rule number\.positive .* got True"):
        RuleItem(POSITIVE, **arguments)


def test_the_message_must_be_a_message_code() -> None:
    code: Any = "number.positive"
    with pytest.raises(TypeError, match="message"):
        RuleItem[int](code, lambda number: True)


def test_a_result_without_broken_rules_raises_nothing() -> None:
    result = RuleCheckResult()

    assert result.is_satisfied
    assert result.error() is None
    result.raise_if_broken()


def test_a_result_raises_all_broken_rules() -> None:
    result = RuleCheckResult((BrokenRule(POSITIVE), BrokenRule(GROWS)))

    assert not result.is_satisfied
    with pytest.raises(BrokenRuleAggregateError) as refused:
        result.raise_if_broken()
    assert [error.code for error in refused.value] == ["number.positive", "number.grows"]


def test_the_result_of_a_check_that_stops_at_the_first_raises_that_one() -> None:
    result = RuleCheckResult((BrokenRule(POSITIVE),), fail_fast=True)

    with pytest.raises(BrokenRuleError, match=r"above 0 \[number.positive\]"):
        result.raise_if_broken()


CODES = [f"rule.{letter}" for letter in "abcdef"]
MESSAGES = {code: MessageCode(code, code) for code in CODES}
NEVER_SHRINKS = MessageCode("rule.grows", "never smaller than before")


def a_rule(code: str, *, holds: bool = False) -> RuleItem[int]:
    return RuleItem(MESSAGES[code], lambda number: holds)


def rules_of(*codes: str) -> EntityRule[int]:
    return EntityRule(*map(a_rule, codes))


def codes_of(rules: EntityRule[int]) -> list[str]:
    return [item.code for item in rules]


def test_all_broken_rules_are_collected_in_order() -> None:
    rules = EntityRule(a_rule("rule.b"), a_rule("rule.a", holds=True), a_rule("rule.c"))

    result = rules.check(1)

    assert [broken.code for broken in result.broken_rules] == ["rule.b", "rule.c"]
    assert not result.fail_fast


def test_a_check_that_fails_fast_stops_at_the_first_broken_rule() -> None:
    asked: list[str] = []

    def ask(name: str, answer: bool) -> RuleItem[int]:
        def check(number: int) -> bool:
            asked.append(name)
            return answer

        return RuleItem(MESSAGES[name], check)

    rules = EntityRule(
        ask("rule.a", True), ask("rule.b", False), ask("rule.c", False), fail_fast=True
    )
    result = rules.check(1)

    assert [broken.code for broken in result.broken_rules] == ["rule.b"]
    assert result.fail_fast
    assert asked == ["rule.a", "rule.b"]


def test_a_condition_switches_rules_off_by_code_and_by_model() -> None:
    rules = EntityRule(
        a_rule("rule.a"),
        a_rule("rule.b"),
        active=lambda message, number: message.code != "rule.a" or number > 5,
    )

    assert [broken.code for broken in rules.check(1).broken_rules] == ["rule.b"]
    assert [broken.code for broken in rules.check(6).broken_rules] == ["rule.a", "rule.b"]


def test_the_old_model_is_loaded_once_and_only_for_a_change_rule() -> None:
    asked: list[int] = []

    def old_of(number: int) -> int | None:
        asked.append(number)
        return None

    change = RuleItem[int](NEVER_SHRINKS, change=lambda new, old: new >= old)
    again = RuleItem[int](MESSAGES["rule.b"], change=lambda new, old: new >= old)

    assert EntityRule(a_rule("rule.a"), old_of=old_of).check(1).broken_rules
    assert asked == []
    assert EntityRule(change, again, old_of=old_of).check(1).is_satisfied
    assert asked == [1]


def test_an_inactive_change_rule_does_not_load_the_old_model() -> None:
    rules = EntityRule(
        RuleItem[int](NEVER_SHRINKS, change=lambda new, old: False),
        active=lambda message, number: False,
    )

    assert rules.check(1).is_satisfied


def test_an_old_model_passed_by_the_caller_is_not_loaded() -> None:
    def old_of(number: int) -> int | None:
        raise AssertionError(number)

    rules = EntityRule(
        RuleItem[int](NEVER_SHRINKS, change=lambda new, old: new >= old), old_of=old_of
    )

    assert rules.check(2, 1).is_satisfied
    assert not rules.check(1, 2).is_satisfied


def test_a_change_rule_without_an_old_model_raises() -> None:
    rules = EntityRule(RuleItem[int](NEVER_SHRINKS, change=lambda new, old: new >= old))

    with pytest.raises(TypeError, match="needs the old model"):
        rules.check(1)


def test_an_edit_does_not_mutate_the_original() -> None:
    rules = rules_of("rule.a", "rule.b")

    rules.add(a_rule("rule.c"))
    rules.remove("rule.a")

    assert codes_of(rules) == ["rule.a", "rule.b"]
    assert len(rules) == 2


def test_an_edit_keeps_how_rules_are_checked() -> None:
    def old_of(number: int) -> int | None:
        return None

    def active(message: MessageCode, number: int) -> bool:
        return True

    rules = EntityRule[int](fail_fast=True, active=active, old_of=old_of).add(a_rule("rule.a"))

    assert (rules.fail_fast, rules.active, rules.old_of) == (True, active, old_of)


def test_a_rule_is_found_by_its_message_too() -> None:
    assert codes_of(rules_of("rule.a", "rule.b").remove(MESSAGES["rule.a"])) == ["rule.b"]


def test_rules_are_checked_by_many_threads_at_once() -> None:
    rules = EntityRule(
        RuleItem[int](NEVER_SHRINKS, change=lambda new, old: new > old),
        old_of=lambda number: number,
    )
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(rules.check, range(200)))

    assert not any(result.is_satisfied for result in results)


def test_invalid_arguments_are_rejected() -> None:
    none: Any = None
    text: Any = "before"
    with pytest.raises(TypeError, match="must be a RuleItem"):
        EntityRule(none)
    with pytest.raises(TypeError, match="position must be a RulePosition, got 'before'"):
        rules_of("rule.a").insert(text, "rule.a", a_rule("rule.b"))
    for name in ("active", "old_of"):
        arguments: dict[str, Any] = {name: 1}
        with pytest.raises(TypeError, match=f"{name} must be callable, got 1"):
            EntityRule[int](**arguments)


@attrs.frozen
class Edit:
    verb: str
    code: str
    anchor: str


edits = st.builds(
    Edit,
    st.sampled_from(["add", "before", "after", "replace", "remove"]),
    st.sampled_from(CODES),
    st.sampled_from(CODES),
)


def edited(rules: EntityRule[int], edit: Edit) -> EntityRule[int]:
    match edit.verb:
        case "add":
            return rules.add(a_rule(edit.code))
        case "before":
            return rules.insert(RulePosition.BEFORE, edit.anchor, a_rule(edit.code))
        case "after":
            return rules.insert(RulePosition.AFTER, edit.anchor, a_rule(edit.code))
        case "replace":
            return rules.replace(edit.anchor, a_rule(edit.code))
        case _:
            return rules.remove(edit.code)


def edited_list(codes: list[str], edit: Edit) -> list[str]:
    """Apply the edit to the reference model, a list of codes; raise ValueError if invalid."""
    result = list(codes)
    match edit.verb:
        case "add":
            result.append(edit.code)
        case "before":
            result.insert(result.index(edit.anchor), edit.code)
        case "after":
            result.insert(result.index(edit.anchor) + 1, edit.code)
        case "replace":
            result[result.index(edit.anchor)] = edit.code
        case _:
            result.remove(edit.code)
    if len(set(result)) < len(result):
        raise ValueError(edit)
    return result


@given(st.lists(edits, max_size=30))
def test_any_sequence_of_edits_behaves_like_a_list(sequence: list[Edit]) -> None:
    rules, expected = EntityRule[int](), list[str]()
    for edit in sequence:
        try:
            expected = edited_list(expected, edit)
        except ValueError:
            with pytest.raises(ValueError, match=r"rule"):
                edited(rules, edit)
        else:
            rules = edited(rules, edit)
        assert codes_of(rules) == expected
        assert [broken.code for broken in rules.check(1).broken_rules] == expected
