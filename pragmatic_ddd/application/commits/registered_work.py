"""Runs the logic and rules that are registered with a unit of work, for a commit or a dry run."""

import contextlib
import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import attrs

from pragmatic_ddd._orm import session_of
from pragmatic_ddd.application.inputs.arguments import check_port, check_type, safe_repr
from pragmatic_ddd.domain.aggregate import AggregateRoot
from pragmatic_ddd.domain.broken_rules import BrokenRule
from pragmatic_ddd.domain.callables import synchronous_result
from pragmatic_ddd.domain.checkpoint import Checkpoint
from pragmatic_ddd.domain.invariants import check_invariants, has_invariants
from pragmatic_ddd.domain.pending import note_tracked, pending_state, pull_broken_rules
from pragmatic_ddd.domain.rules import IRuleValidator, RuleCheckResult
from pragmatic_ddd.errors import BrokenRuleAggregateError, DomainError
from pragmatic_ddd.ports.repositories import IRepository
from pragmatic_ddd.ports.unit_of_work import DryRunResult


@attrs.frozen(kw_only=True)
class Registration[AggregateT: AggregateRoot]:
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
    """The registrations of one unit of work, in order.

    A commit calls ``take_checkpoints`` and ``run``, saves, and then calls ``finish`` or ``undo``.
    """

    _registrations: list[Registration[Any]] = attrs.field(factory=list, init=False)
    _checkpoints: Sequence[Checkpoint] = attrs.field(default=(), init=False)
    _hooked: Sequence[AggregateRoot] = attrs.field(default=(), init=False)
    _is_checking: bool = attrs.field(default=False, init=False)
    _is_check_stale: bool = attrs.field(default=False, init=False)

    def to_save(self) -> Iterator[tuple[AggregateRoot, IRepository[Any] | None]]:
        """Yield each aggregate once, with its most recently registered repository, if any."""
        chosen: dict[int, tuple[AggregateRoot, IRepository[Any] | None]] = {}
        for registration in self._registrations:
            key = id(registration.aggregate)
            if key not in chosen or registration.repository is not None:
                chosen[key] = registration.aggregate, registration.repository
        yield from chosen.values()

    def __bool__(self) -> bool:
        return bool(self._registrations)

    def register[AggregateT: AggregateRoot](self, registration: Registration[AggregateT]) -> None:
        """Append a registration; an aggregate may have several."""
        self._registrations.append(registration)
        note_tracked(registration.aggregate)

    def take_checkpoints(self, include: Callable[[AggregateRoot], bool] = lambda _: True) -> None:
        """Remember the state of the aggregates that their logic or hook may change."""
        changing = {
            id(registration.aggregate): registration.aggregate
            for registration in self._registrations
            if registration.logic is not None or _has_hook(registration.aggregate)
        }
        self._checkpoints = list(map(Checkpoint, filter(include, changing.values())))

    def run(self, removed: Sequence[AggregateRoot] = ()) -> None:
        """Run the logic of every registration, then check all rules.

        Until ``finish``, a data-sync hook that changes its aggregate checks the rules again, and
        raises if one is broken. That excludes ``removed`` aggregates, whose state is not stored.

        Raises:
            DomainError: The logic raised a domain error, or rules are broken.
        """
        try:
            for registration in self._registrations:
                registration.change()
            self._watch_hooks(removed)
            self._check(self._registrations)
        finally:  # the caller may correct the aggregate and try again
            for registration in self._registrations:
                pull_broken_rules(registration.aggregate)

    def try_run(
        self,
        copy_of: Callable[[AggregateRoot], AggregateRoot],
        removed: Sequence[AggregateRoot] = (),
        call_hook: Callable[[AggregateRoot], None] = lambda copy: copy.trigger_data_sync_hook(),
        changed: Callable[[], Sequence[AggregateRoot]] = tuple,
    ) -> DryRunResult:
        """Like ``run``, but work on copies, and return a ``DomainError`` in the result.

        It also checks the invariants of the registered aggregates and of those in ``changed()``.
        ``copy_of`` must always return the same copy of an aggregate.
        """
        copies = RegisteredWork()
        removed_copies = []
        to_check: dict[int, AggregateRoot] = {}
        for registration in self._registrations:
            copied = copy_of(registration.aggregate)
            copies.register(attrs.evolve(registration, aggregate=copied))
            if any(aggregate is registration.aggregate for aggregate in removed):
                removed_copies.append(copied)
        try:
            copies.run(removed_copies)
            saved = [aggregate for aggregate, _ in self.to_save()]
            removed_ids = set(map(id, removed))
            for aggregate in filter(has_invariants, (*saved, *changed())):
                if id(aggregate) not in removed_ids:
                    copied = copy_of(aggregate)
                    to_check[id(copied)] = copied
            hooked = {id(aggregate): aggregate for aggregate in copies._hooked}
            for aggregate in (hooked | to_check).values():
                call_hook(aggregate)
            check_invariants(*to_check.values())
        except DomainError as error:
            return DryRunResult(error)
        finally:
            copies.finish()
            for aggregate, _ in copies.to_save():
                note_tracked(aggregate)
            for aggregate in to_check.values():
                note_tracked(aggregate)
        return DryRunResult()

    def finish(self) -> None:
        """Keep the changes, and stop checking rules after hooks."""
        for aggregate in self._hooked:
            pending_state(aggregate).around_hook = None
        self._hooked = ()
        self._checkpoints = ()

    def undo(self) -> None:
        """Restore the checkpoints, after the transaction has been rolled back."""
        checkpoints = self._checkpoints
        self.finish()
        for checkpoint in checkpoints:
            checkpoint.restore()

    def _watch_hooks(self, removed: Sequence[AggregateRoot]) -> None:
        by_aggregate: dict[int, list[Registration[Any]]] = {}
        for registration in self._registrations:
            if registration.rule is not None and _has_hook(registration.aggregate):
                by_aggregate.setdefault(id(registration.aggregate), []).append(registration)
        for aggregate in removed:
            by_aggregate.pop(id(aggregate), None)
        self._hooked = [registrations[0].aggregate for registrations in by_aggregate.values()]
        for aggregate in self._hooked:
            around = functools.partial(self._check_after_hook, by_aggregate[id(aggregate)])
            pending_state(aggregate).around_hook = around

    def _check_after_hook(
        self, registrations: list[Registration[Any]], hook: Callable[[], None]
    ) -> None:
        before = Checkpoint(registrations[0].aggregate)
        hook()
        if not before.has_changed():
            return
        if self._is_checking:  # a rule's query has flushed, and earlier rules saw the old state
            self._is_check_stale = True
            return
        # After a flush, a rule that looks for duplicates would find the aggregate itself.
        session = session_of(before.aggregate)
        with contextlib.nullcontext() if session is None else session.no_autoflush:
            self._check(registrations)

    def _check(self, registrations: list[Registration[Any]]) -> None:
        self._is_checking = True
        self._is_check_stale = False
        try:
            broken = _broken_rules(registrations)
            if self._is_check_stale and not broken:
                broken = _broken_rules(self._registrations)
        finally:
            self._is_checking = False
        if broken:
            raise BrokenRuleAggregateError([broken_rule.error() for broken_rule in broken])


def _has_hook(aggregate: AggregateRoot) -> bool:
    return type(aggregate).trigger_data_sync_hook is not AggregateRoot.trigger_data_sync_hook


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
