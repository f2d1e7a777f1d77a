"""Rules over a model: what is asked, what is said when the answer is no, and the outcome.

Entity rules: the list of rules that an entity is checked against before it is stored.

    ORDER_RULES = EntityRule[Order](
        RuleItem(OrderRules.NO_LINES, lambda order: bool(order.lines)),
        RuleItem(OrderRules.SHRUNK, change=lambda new, old: new.total >= old.total),
    )
    ORDER_RULES.check(order).raise_if_broken()

It never changes: what edits it returns another one. So it may be a constant of a module.
"""

import enum
from abc import abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Generic, Protocol, TypeVar

import attrs

from pragmatic_ddd.domain.broken_rules import BrokenRule, MessageCode
from pragmatic_ddd.domain.callables import (
    check_synchronous,
    is_true,
    synchronous_result,
)
from pragmatic_ddd.errors import BrokenRuleAggregateError, BrokenRuleError

ModelT = TypeVar("ModelT")
ModelT_contra = TypeVar("ModelT_contra", contravariant=True)


class ICheckRule(Protocol[ModelT_contra]):
    """A rule over a model as it is now. A function of one argument is one."""

    @abstractmethod
    def __call__(self, new: ModelT_contra, /) -> bool:
        """Say whether the rule holds; changes nothing."""


class IChangeRule(Protocol[ModelT_contra]):
    """A rule over a model as it is now and as it was stored. A function of two is one."""

    @abstractmethod
    def __call__(self, new: ModelT_contra, old: ModelT_contra, /) -> bool:
        """Say whether the rule holds; changes nothing."""


class IActiveRuleCondition(Protocol[ModelT_contra]):
    """Switches rules off, by their code or by the state of the model."""

    @abstractmethod
    def __call__(self, message: MessageCode, new: ModelT_contra, /) -> bool:
        """Say whether the rule with that message is to be checked for that model."""


class RulePosition(enum.Enum):
    """Where a rule is inserted, seen from another one."""

    BEFORE = "before"
    AFTER = "after"


@attrs.frozen
class RuleItem(Generic[ModelT]):
    """A rule and its message.

    Attributes:
        message: What is said when it is broken; its code is the rule's name.
        check: The rule, over the model as it is now.
        change: The rule, over the model as it is now and as it was. Give one of the two.
        parameters: Gives the parameters of the message, for a model that breaks the rule.
        when: Whether the rule is asked at all of a model in its state; always, where ``None``.

    Raises:
        TypeError: Both rules were given, or neither, or something that is no function; or the
            message has parameters and nothing gives them.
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
        """Return what the model breaks; ``None`` where the rule holds, or is not asked.

        Args:
            new: The model.
            old: Gives what it was, or ``None`` where it was not. Called only by a rule over a
                change, which holds for what is new.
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
    """What came of a check.

    Attributes:
        broken_rules: The rules that do not hold, in their order; only the first, where the check
            stopped there.
        fail_fast: Whether it stopped at the first.
    """

    broken_rules: tuple[BrokenRule, ...] = ()
    fail_fast: bool = attrs.field(default=False, kw_only=True)

    @property
    def is_satisfied(self) -> bool:
        """Whether no rule is broken."""
        return not self.broken_rules

    def error(self) -> BrokenRuleError | BrokenRuleAggregateError | None:
        """Return the error for the first of a check that stops there, else one for all."""
        if self.is_satisfied:
            return None
        errors = [broken.error() for broken in self.broken_rules]
        return errors[0] if self.fail_fast else BrokenRuleAggregateError(errors)

    def raise_if_broken(self) -> None:
        """Raise where a rule is broken.

        Raises:
            BrokenRuleError: The first broken rule, where the check stopped there.
            BrokenRuleAggregateError: All of them, where it did not.
        """
        error = self.error()
        if error is not None:
            raise error


class IRuleValidator(Protocol[ModelT_contra]):
    """Checks the rules of a model. An ``EntityRule`` is one. Safe to call from any thread."""

    @abstractmethod
    def check(self, new: ModelT_contra, old: ModelT_contra | None = None) -> RuleCheckResult:
        """Check a model; changes nothing, and raises no error for a broken rule."""


@attrs.frozen(init=False)
class EntityRule(Generic[ModelT]):
    """Rules over a model, in the order in which they are checked. Safe to share.

    Attributes:
        items: The rules, given one by one; each message code names one.
        fail_fast: Whether a check stops at the first broken rule.
        active: Asked for each rule whether it is to be checked; all are, where ``None``.
        old_of: Gives the model as it was stored, or ``None`` for one that is new. Called at most
            once in a check, and only when a rule over a change is asked. It must not give the
            instance that is checked, which is what an ORM's session has under that id.

    Raises:
        TypeError: Something else was given than is asked for.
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
        """Check a model; a broken rule is no error here.

        Args:
            new: The model.
            old: What it was, where the caller knows; else ``old_of`` is asked.

        Raises:
            TypeError: A rule over a change is asked, and nothing gives the old model.
            Exception: Whatever a rule raises.
        """
        before = _Before(new, old, self.old_of)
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

    def add(self, item: RuleItem[ModelT]) -> "EntityRule[ModelT]":
        """Return these rules with one more at the end.

        Raises:
            TypeError: It is no rule.
            ValueError: Its code is taken.
        """
        return self._of(*self.items, item)

    def insert(
        self, position: RulePosition, anchor: MessageCode | str, item: RuleItem[ModelT]
    ) -> "EntityRule[ModelT]":
        """Return these rules with one more right before or right after another.

        Raises:
            TypeError: It is no rule, or the position is none.
            ValueError: There is no rule with the anchor's code, or the new one's is taken.
        """
        if not isinstance(position, RulePosition):
            raise TypeError(f"position must be a RulePosition, got {position!r}")
        place = self._place(anchor) + (position is RulePosition.AFTER)
        return self._of(*self.items[:place], item, *self.items[place:])

    def replace(self, code: MessageCode | str, item: RuleItem[ModelT]) -> "EntityRule[ModelT]":
        """Return these rules with another one in the place of that with the code.

        Raises:
            TypeError: It is no rule.
            ValueError: There is no rule with that code, or the new one's is taken.
        """
        place = self._place(code)
        return self._of(*self.items[:place], item, *self.items[place + 1 :])

    def remove(self, code: MessageCode | str) -> "EntityRule[ModelT]":
        """Return these rules without that one.

        Raises:
            ValueError: There is no rule with that code.
        """
        place = self._place(code)
        return self._of(*self.items[:place], *self.items[place + 1 :])

    def _of(self, *items: RuleItem[ModelT]) -> "EntityRule[ModelT]":
        return EntityRule(*items, fail_fast=self.fail_fast, active=self.active, old_of=self.old_of)

    def _place(self, sought: MessageCode | str) -> int:
        code = sought.code if isinstance(sought, MessageCode) else sought
        codes = [item.code for item in self.items]
        if code not in codes:
            raise ValueError(f"unknown rule {code!r}: expected one of {codes}")
        return codes.index(code)


@attrs.define
class _Before(Generic[ModelT]):
    """The old model of one check: asked for once, and only if a rule asks for it."""

    new: ModelT
    old: ModelT | None
    old_of: Callable[[ModelT], ModelT | None] | None
    _is_asked: bool = attrs.field(default=False, init=False)

    def __call__(self) -> ModelT | None:
        if self.old is None and not self._is_asked:
            if self.old_of is None:
                raise TypeError(
                    "a change rule needs the old model: pass it to check(), or create the "
                    "EntityRule with an old_of function, which returns None for a new model"
                )
            self.old = synchronous_result("old_of", self.old_of(self.new))
            self._is_asked = True
        return self.old


def _check_items(items: Iterable[object]) -> None:
    codes: set[str] = set()
    for item in items:
        if not isinstance(item, RuleItem):
            raise TypeError(f"each item must be a RuleItem, got {item!r}")
        if item.code in codes:
            raise ValueError(f"duplicate rule {item.code!r}: each rule needs a unique code")
        codes.add(item.code)
