import copy
import pickle
from typing import Any

import pytest

from pragmatic_ddd.domain import BrokenRule, BrokenRuleRegistry, MessageCode
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError, DomainError


class OrderRules(BrokenRuleRegistry):
    NO_LINES = MessageCode("shop.order.no-lines", "an order has at least one line")
    TOO_MANY = MessageCode("shop.order.too-many-lines", "at most {limit} lines")


class ExpressRules(OrderRules):
    TOO_HEAVY = MessageCode("shop.express.too-heavy", "at most 5 kg")


def test_a_registry_lists_its_messages_and_those_of_its_bases() -> None:
    assert OrderRules.messages() == (OrderRules.NO_LINES, OrderRules.TOO_MANY)
    assert ExpressRules.messages() == (*OrderRules.messages(), ExpressRules.TOO_HEAVY)
    assert BrokenRuleRegistry.messages() == ()


def test_a_message_is_found_by_its_code() -> None:
    assert ExpressRules.find("shop.order.no-lines") is OrderRules.NO_LINES
    assert OrderRules.find("shop.express.too-heavy") is None


def test_a_subclass_may_reword_a_message() -> None:
    class Reworded(OrderRules):
        NO_LINES = MessageCode("shop.order.no-lines", "order something")

    assert Reworded.find("shop.order.no-lines") == Reworded.NO_LINES
    assert OrderRules.NO_LINES.template == "an order has at least one line"


def test_a_duplicate_code_is_rejected() -> None:
    with pytest.raises(TypeError, match=r"Wrong\.AGAIN: duplicate code 'shop.order.no-lines'"):

        class Wrong(OrderRules):
            AGAIN = MessageCode("shop.order.no-lines", "again")


def test_a_broken_rule_has_a_code_a_text_and_value_equality() -> None:
    broken = BrokenRule(OrderRules.TOO_MANY, {"limit": 9})

    assert (broken.code, broken.text) == ("shop.order.too-many-lines", "at most 9 lines")
    assert broken == BrokenRule(OrderRules.TOO_MANY, {"limit": 9})
    assert broken != BrokenRule(OrderRules.TOO_MANY, {"limit": 8})
    assert hash(broken) == hash(copy.deepcopy(broken))


def test_a_broken_rule_keeps_its_parameters_when_the_given_ones_change() -> None:
    given: dict[str, object] = {"limit": 9}
    broken = BrokenRule(OrderRules.TOO_MANY, given)
    given["limit"] = 8

    assert broken.parameters == {"limit": 9}


def test_a_broken_rule_with_other_parameters_is_rejected() -> None:
    no_message: Any = "shop.order.no-lines"
    with pytest.raises(TypeError, match="expects the parameters"):
        BrokenRule(OrderRules.TOO_MANY, {})
    with pytest.raises(TypeError, match="must be a MessageCode"):
        BrokenRule(no_message)


def test_the_error_of_a_broken_rule_carries_its_data() -> None:
    error = BrokenRule(OrderRules.TOO_MANY, {"limit": 9}).error()

    assert isinstance(error, DomainError)
    assert (error.code, error.parameters) == ("shop.order.too-many-lines", {"limit": 9})
    assert str(error) == "at most 9 lines [shop.order.too-many-lines]"
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


def test_the_error_of_many_broken_rules_is_a_list_of_errors() -> None:
    errors = [BrokenRule(OrderRules.NO_LINES).error(), BrokenRuleError("a.b", "more", {})]

    error = BrokenRuleAggregateError(errors)

    assert list(error) == errors
    assert len(error) == 2
    assert str(error) == "an order has at least one line [shop.order.no-lines]; more [a.b]"
    assert str(pickle.loads(pickle.dumps(error))) == str(error)


TOO_MANY = MessageCode("shop.order.too-many-lines", "at most {limit} lines, not {count:>3}")


def test_a_text_has_its_parameters_filled_in() -> None:
    assert TOO_MANY.parameters == {"limit", "count"}
    assert TOO_MANY.text({"limit": 2, "count": 3}) == "at most 2 lines, not   3"


def test_a_text_may_have_braces_and_no_parameters() -> None:
    assert MessageCode("a.b", "between {{ and }}").text({}) == "between { and }"


@pytest.mark.parametrize("parameters", [{}, {"limit": 1}, {"limit": 1, "count": 2, "more": 3}])
def test_other_parameters_are_rejected(parameters: dict[str, object]) -> None:
    with pytest.raises(
        TypeError, match=r"too-many-lines expects the parameters \['count', 'limit'"
    ):
        TOO_MANY.text(parameters)


def test_a_formatting_error_names_the_code() -> None:
    price = MessageCode("shop.price", "costs {amount:.2f}")

    with pytest.raises(ValueError, match=r"'costs.* of shop\.price"):
        price.text({"amount": "much"})


@pytest.mark.parametrize("code", ["", "shop order", 7])
def test_a_code_is_a_stable_name(code: object) -> None:
    wrong: Any = code
    with pytest.raises(TypeError, match="for MessageCode"):
        MessageCode(wrong, "text")


@pytest.mark.parametrize("template", ["{}", "{0}", "{order.id}", "{lines[0]}", "{a:{width}}", "{a"])
def test_a_template_has_plain_names_only(template: str) -> None:
    with pytest.raises(ValueError, match=r"template .* of shop\.order"):
        MessageCode("shop.order", template)


def test_a_template_must_be_a_non_blank_string() -> None:
    nothing: Any = None
    with pytest.raises(TypeError, match="must be a string"):
        MessageCode("shop.order", nothing)
    with pytest.raises(ValueError, match="must not be blank"):
        MessageCode("shop.order", " ")
