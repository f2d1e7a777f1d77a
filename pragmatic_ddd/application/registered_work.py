"""Runs the logic and rules that are registered with a unit of work, for a commit or a dry run."""

from collections.abc import Callable, Iterator
from typing import Any, Generic, TypeVar

import attrs

from pragmatic_ddd.application.arguments import check_port, check_type, safe_repr
from pragmatic_ddd.domain.aggregate import AggregateRoot, pull_broken_rules
from pragmatic_ddd.domain.broken_rules import BrokenRule
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.domain.rules import IRuleValidator, RuleCheckResult
from pragmatic_ddd.errors import BrokenRuleAggregateError, DomainError
from pragmatic_ddd.ports.repositories import IRepository
from pragmatic_ddd.ports.unit_of_work import DryRunResult

AggregateT = TypeVar("AggregateT", bound=AggregateRoot)


@attrs.frozen(kw_only=True)
class Registration(Generic[AggregateT]):
    """An aggregate with the logic to apply, the rule to check and the repository to save it to."""

    aggregate: AggregateT
    rule: IRuleValidator[AggregateT] | None
    repository: IRepository[AggregateT] | None
    logic: Callable[[AggregateT], object] | None

    def __attrs_post_init__(self) -> None:
        check_type("aggregate", self.aggregate, AggregateRoot)
        if self.rule is not None:
            check_port("rule", self.rule, IRuleValidator)
        if self.repository is not None:
            check_port("repository", self.repository, IRepository)
        if self.logic is not None and not callable(self.logic):
            raise TypeError(f"logic = {safe_repr(self.logic)}: expected a function")

    def change(self) -> None:
        """Run the logic."""
        if self.logic is not None:
            synchronous_result("logic", self.logic(self.aggregate))

    def check(self) -> RuleCheckResult:
        """Check the rule, and add the violations recorded on the aggregate, clearing them."""
        recorded = pull_broken_rules(self.aggregate)
        found = RuleCheckResult() if self.rule is None else self.rule.check(self.aggregate)
        return attrs.evolve(found, broken_rules=(*recorded, *found.broken_rules))


@attrs.define(eq=False)
class RegisteredWork:
    """The registrations of one unit of work, in order."""

    _registrations: list[Registration[Any]] = attrs.field(factory=list, init=False)

    def to_save(self) -> Iterator[tuple[AggregateRoot, IRepository[Any] | None]]:
        """Yield each aggregate once, with its most recently registered repository, if any."""
        chosen: dict[int, tuple[AggregateRoot, IRepository[Any] | None]] = {}
        for one in self._registrations:
            key = id(one.aggregate)
            if key not in chosen or one.repository is not None:
                chosen[key] = one.aggregate, one.repository
        yield from chosen.values()

    def __bool__(self) -> bool:
        return bool(self._registrations)

    def register(self, registration: Registration[AggregateT]) -> None:
        """Append a registration; an aggregate may have several."""
        self._registrations.append(registration)

    def run(self) -> None:
        """Run the logic of every registration, then check all rules.

        Raises:
            DomainError: The logic raised a domain error, or rules are broken.
        """
        _run(self._registrations)

    def try_run(self, copy_of: Callable[[AggregateRoot], AggregateRoot]) -> DryRunResult:
        """Like ``run``, but work on copies, and return a ``DomainError`` in the result."""
        copies = [
            attrs.evolve(one, aggregate=copy_of(one.aggregate)) for one in self._registrations
        ]
        try:
            _run(copies)
        except DomainError as error:
            return DryRunResult(error)
        return DryRunResult()


def _run(registrations: list[Registration[Any]]) -> None:
    try:
        for registration in registrations:
            registration.change()
        broken = _broken_rules(registrations)
    finally:  # the caller may correct the aggregate and try again
        for registration in registrations:
            pull_broken_rules(registration.aggregate)
    if broken:
        raise BrokenRuleAggregateError([one.error() for one in broken])


def _broken_rules(registrations: list[Registration[Any]]) -> list[BrokenRule]:
    """Return all broken rules, in order.

    Raises:
        BrokenRuleError: A fail-fast check failed. The error is the first violation overall.
    """
    broken: list[BrokenRule] = []
    for registration in registrations:
        result = registration.check()
        broken += result.broken_rules
        if result.fail_fast and result.broken_rules:
            raise broken[0].error()
    return broken
