"""Business rules, and the rule lists that validate an entity before it is stored."""

import enum
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Protocol

import attrs

from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.domain.broken_rules import BrokenRule, MessageCode
from pragmatic_ddd.domain.callables import check_synchronous, is_true, synchronous_result
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError


class ICheckRule[ModelT](Protocol):
    """A predicate on a model's current state, usually a one-argument function."""

    @abstractmethod
    def __call__(self, new: ModelT, /) -> bool:
        """Return whether the rule is satisfied. Must have no side effects."""


class IChangeRule[ModelT](Protocol):
    """A predicate on a model's current and stored states, usually a two-argument function."""

    @abstractmethod
    def __call__(self, new: ModelT, old: ModelT, /) -> bool:
        """Return whether the rule is satisfied. Must have no side effects."""


class IActiveRuleCondition[ModelT](Protocol):
    """Enables or disables rules based on their code or the model's state."""

    @abstractmethod
    def __call__(self, message: MessageCode, new: ModelT, /) -> bool:
        """Return whether to check the rule with this message for this model."""


class RulePosition(enum.Enum):
    """Where to insert a rule relative to another rule."""

    BEFORE = "before"
    AFTER = "after"


@attrs.frozen
class RuleItem[ModelT]:
    """A rule and its message.

    Attributes:
        message: The message to report if the rule is broken. Its code identifies the rule.
        check: A predicate on the current state.
        change: A predicate on the current and previous states. Pass either this or ``check``.
        parameters: Returns the message parameters for a model that breaks the rule.
        when: Returns whether the rule applies to a model. By default it always applies.

    Raises:
        TypeError: Both or neither of ``check`` and ``change`` were passed, a function argument is
            not callable, or the message has placeholders and ``parameters`` is missing.
    """

    message: MessageCode = attrs.field(validator=attrs.validators.instance_of(MessageCode))
    check: ICheckRule[ModelT] | None = None
    change: IChangeRule[ModelT] | None = attrs.field(default=None, kw_only=True)
    parameters: Callable[[ModelT], Mapping[str, object]] | None = attrs.field(
        default=None, kw_only=True
    )
    when: Callable[[ModelT], bool] | None = attrs.field(default=None, kw_only=True)

    def __attrs_post_init__(self) -> None:
        for name in ("check", "change", "parameters", "when"):
            given = getattr(self, name)
            if given is not None and not callable(given):
                raise TypeError(f"{name} of rule {self.code} must be callable, got {given!r}")
            check_synchronous(
                f"{name} of rule {self.code}", given, allow_generator=name == "parameters"
            )
        if (self.check is None) is (self.change is None):
            raise TypeError(f"rule {self.code} requires exactly one of 'check' and 'change'")
        if self.message.parameters and self.parameters is None:
            names = ", ".join(sorted(self.message.parameters))
            raise TypeError(f"rule {self.code} requires a 'parameters' function for {names}")

    @property
    def code(self) -> str:
        """The code of its message."""
        return self.message.code

    def broken_by(self, new: ModelT, old: Callable[[], ModelT | None]) -> BrokenRule | None:
        """Return the violation, or ``None`` if the rule is satisfied or does not apply.

        Args:
            new: The model.
            old: Returns the previous state, or ``None`` for a new model. Only change rules call it,
                and a new model always satisfies them.
        """
        if self.when is not None and not is_true(f"when of rule {self.code}", self.when(new)):
            return None
        if is_true(f"rule {self.code}", self._holds(new, old)):
            return None
        return BrokenRule(self.message, {} if self.parameters is None else self.parameters(new))

    def _holds(self, new: ModelT, old: Callable[[], ModelT | None]) -> bool:
        if self.check is not None:
            return self.check(new)
        before = old()
        return before is None or self.change is None or self.change(new, before)


@attrs.frozen
class RuleCheckResult:
    """The result of checking rules.

    Attributes:
        broken_rules: The broken rules in order; at most one for a fail-fast check.
        fail_fast: Whether the check stops at the first broken rule.
    """

    broken_rules: tuple[BrokenRule, ...] = ()
    fail_fast: bool = attrs.field(default=False, kw_only=True)

    @property
    def is_satisfied(self) -> bool:
        """Whether no rule is broken."""
        return not self.broken_rules

    def error(self) -> BrokenRuleError | BrokenRuleAggregateError | None:
        """Return the error that ``raise_if_broken`` would raise, or ``None``."""
        if self.is_satisfied:
            return None
        errors = [broken.error() for broken in self.broken_rules]
        return errors[0] if self.fail_fast else BrokenRuleAggregateError(errors)

    def raise_if_broken(self) -> None:
        """Raise an error if any rule is broken.

        Raises:
            BrokenRuleError: The first broken rule, for a fail-fast check.
            BrokenRuleAggregateError: All broken rules, for any other check.
        """
        error = self.error()
        if error is not None:
            raise error


class IRuleValidator[ModelT](Protocol):
    """Checks a model's rules. Thread-safe. ``EntityRule`` implements this protocol."""

    @abstractmethod
    def check(self, new: ModelT, old: ModelT | None = None) -> RuleCheckResult:
        """Check a model without changing it. Broken rules are returned, not raised."""


@attrs.frozen(init=False)
class EntityRule[ModelT]:
    """An immutable, thread-safe list of rules that are checked in order.

    The editing methods return a new list, so an instance can be a module constant::

        ORDER_RULES = EntityRule[Order](
            RuleItem(OrderRules.NO_LINES, lambda order: bool(order.lines)),
            RuleItem(OrderRules.SHRUNK, change=lambda new, old: new.total >= old.total),
        )
        ORDER_RULES.check(order).raise_if_broken()

    To have a command's commit check the rules, call ``work.register(order, rule=ORDER_RULES)``. A
    change rule then needs ``old_of``, even for a new aggregate. Rules can also check other values:

    >>> TOO_MANY = MessageCode("shop.basket.too-many", "at most 3 lines")
    >>> rules = EntityRule(RuleItem(TOO_MANY, lambda lines: len(lines) <= 3))
    >>> rules.check(["cup"] * 5).broken_rules[0].text
    'at most 3 lines'

    Attributes:
        items: The rules, passed as positional arguments. Each needs a unique message code.
        fail_fast: Whether a check stops at the first broken rule.
        active: Called for each rule to decide whether to check it. By default all are checked.
        old_of: Returns the stored state of a model, or ``None`` for a new model. Called at most
            once per check, and only for a change rule. It must not return the instance being
            checked, as a lookup by id in the same ORM session would. With SQLAlchemy, pass
            ``pragmatic_ddd_sqlalchemy.stored_state``.

    Raises:
        TypeError: An argument has the wrong type.
        ValueError: Two rules have the same code.
    """

    items: tuple[RuleItem[ModelT], ...]
    fail_fast: bool
    active: IActiveRuleCondition[ModelT] | None
    old_of: Callable[[ModelT], ModelT | None] | None

    def __init__(
        self,
        *items: RuleItem[ModelT],
        fail_fast: bool = False,
        active: IActiveRuleCondition[ModelT] | None = None,
        old_of: Callable[[ModelT], ModelT | None] | None = None,
    ) -> None:
        _check_items(items)
        for name, given in (("active", active), ("old_of", old_of)):
            if given is not None and not callable(given):
                raise TypeError(f"{name} must be callable, got {given!r}")
            check_synchronous(name, given)
        self.__attrs_init__(items, fail_fast, active, old_of)

    def __len__(self) -> int:
        return len(self.items)

    def __iter__(self) -> Iterator[RuleItem[ModelT]]:
        return iter(self.items)

    def check(self, new: ModelT, old: ModelT | None = None) -> RuleCheckResult:
        """Check a model. Broken rules are returned, not raised.

        Args:
            new: The model.
            old: The previous state. Defaults to the result of ``old_of``.

        Raises:
            TypeError: A change rule applies, but neither ``old`` nor ``old_of`` was provided.
            Exception: Any exception from a rule.
        """
        before = _LazyOldModel(new, old, self.old_of)
        broken: list[BrokenRule] = []
        for item in self.items:
            if self.active is not None and not is_true("active", self.active(item.message, new)):
                continue
            found = item.broken_by(new, before)
            if found is not None:
                broken.append(found)
                if self.fail_fast:
                    break
        return RuleCheckResult(tuple(broken), fail_fast=self.fail_fast)

    def add(self, item: RuleItem[ModelT]) -> EntityRule[ModelT]:
        """Return a copy with a rule appended.

        Raises:
            TypeError: ``item`` is not a ``RuleItem``.
            ValueError: The rule's code is already in use.
        """
        return self._with_items(*self.items, item)

    def insert(
        self, position: RulePosition, anchor: MessageCode | str, item: RuleItem[ModelT]
    ) -> EntityRule[ModelT]:
        """Return a copy with a rule inserted directly before or after ``anchor``.

        Raises:
            TypeError: ``item`` or ``position`` has the wrong type.
            ValueError: ``anchor`` is unknown, or the new rule's code is already in use.
        """
        if not isinstance(position, RulePosition):
            raise TypeError(f"position must be a RulePosition, got {position!r}")
        index = self._index_of(anchor) + (position is RulePosition.AFTER)
        return self._with_items(*self.items[:index], item, *self.items[index:])

    def replace(self, code: MessageCode | str, item: RuleItem[ModelT]) -> EntityRule[ModelT]:
        """Return a copy in which ``item`` replaces the rule with the given code.

        Raises:
            TypeError: ``item`` is not a ``RuleItem``.
            ValueError: ``code`` is unknown, or the new rule's code is already in use.
        """
        index = self._index_of(code)
        return self._with_items(*self.items[:index], item, *self.items[index + 1 :])

    def remove(self, code: MessageCode | str) -> EntityRule[ModelT]:
        """Return a copy without the rule with the given code.

        Raises:
            ValueError: There is no rule with that code.
        """
        index = self._index_of(code)
        return self._with_items(*self.items[:index], *self.items[index + 1 :])

    def _with_items(self, *items: RuleItem[ModelT]) -> EntityRule[ModelT]:
        return EntityRule(*items, fail_fast=self.fail_fast, active=self.active, old_of=self.old_of)

    def _index_of(self, rule: MessageCode | str) -> int:
        code = rule.code if isinstance(rule, MessageCode) else rule
        codes = [item.code for item in self.items]
        if code not in codes:
            raise ValueError(f"unknown rule {short_repr(code)}: expected one of {codes}")
        return codes.index(code)


@attrs.define
class _LazyOldModel[ModelT]:
    """Loads the previous state on demand, at most once per check."""

    new: ModelT
    old: ModelT | None
    old_of: Callable[[ModelT], ModelT | None] | None
    _is_loaded: bool = attrs.field(default=False, init=False)

    def __call__(self) -> ModelT | None:
        if self.old is None and not self._is_loaded:
            if self.old_of is None:
                raise TypeError(
                    "a change rule needs the old model: pass it to check(), or create the "
                    "EntityRule with an old_of function, which returns None for a new model"
                )
            self.old = synchronous_result("old_of", self.old_of(self.new))
            self._is_loaded = True
        return self.old


def _check_items(items: Iterable[object]) -> None:
    codes: set[str] = set()
    for item in items:
        if not isinstance(item, RuleItem):
            raise TypeError(f"each item must be a RuleItem, got {item!r}")
        if item.code in codes:
            raise ValueError(f"duplicate rule {item.code!r}: each rule needs a unique code")
        codes.add(item.code)
