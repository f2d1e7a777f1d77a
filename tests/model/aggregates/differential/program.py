"""One attempt at a command: runs each statement on the plain and on the mapped objects."""

import contextlib
import copy
import itertools
import random

import sqlalchemy as sa

from pragmatic_ddd.errors import (
    AggregateNotFoundError,
    ConcurrencyError,
    PragmaticError,
    UnitOfWorkError,
)
from tests.model.aggregates.differential import plain
from tests.model.aggregates.differential.styles import Bid, OrderTouched, mapped_classes


class NotApplicableError(Exception):
    """The operation cannot run in this state, so the program continues with the next one."""


class PlannedError(Exception):
    """Makes a savepoint or an inner command fail."""


def require(condition):
    if not condition:
        raise NotApplicableError


class Program:
    """Operations name objects by Python expressions, such as ``a.lines``.

    Attributes:
        statements: What has run on the mapped objects, for the report.
        chosen_ids: The orders that an operation has chosen. Any other must keep its version.
        may_warn: Whether the library has met sharing or a copy, even if that was rolled back.
    """

    def __init__(self, scenario, stored_orders, execute_inner):
        self.scenario = scenario
        self.style = scenario.style
        self.execute_inner = execute_inner
        self.random = random.Random(f"program {scenario.seed}")
        self.numbers = itertools.count(1)
        self.state = plain.PlainState(copy.deepcopy(stored_orders))
        self.statements = []
        self.depth = 0
        self.chosen_ids = set()
        self.may_warn = False
        self.has_changed_in_place = False
        self.lists_in_use = []
        common = {"copy": copy, "random": random, "evolve": plain.evolve, "Bid": Bid}
        self.plain = common | plain.CLASSES
        self.mapped = common | mapped_classes(self.style)
        self.mapped |= {"sa": sa, "OrderTouched": OrderTouched, "is_found": _is_found}
        self.mapped["is_refused"] = _is_refused
        self.use(work=None, session=None)
        self._bind_plain_roots()

    @property
    def has_session(self):
        return self.mapped["session"] is not None

    @property
    def has_work(self):
        return self.mapped["work"] is not None

    def use(self, work, session):
        self.mapped.update(work=work, session=session)

    def run(self, statement, *, on_plain=None):
        exec(on_plain or statement, self.plain)
        self.run_on_mapped(statement)
        if self.style.has_backrefs:
            self.follow_backrefs()

    def run_on_mapped(self, statement):
        self.log(statement)
        try:
            exec(statement, self.mapped)
        except PragmaticError as error:
            if isinstance(error, ConcurrencyError) or self.state.copy_function:
                raise
            raise AssertionError(f"a statement was refused before the commit: {error!r}") from error

    def log(self, text):
        self.statements.append("    " * self.depth + text)

    def value(self, expression):
        return eval(expression, self.plain)

    def children(self, path):
        """Return a plain list, after checking that the mapped list shows the same children."""
        children = self.value(path)
        shown = [child.sku for child in eval(path, self.mapped)]
        expected = [child.sku for child in children]
        if not self.style.keeps_order and sorted(shown) == sorted(expected):
            # Without a position column, a reload changes the order.
            by_sku = {child.sku: child for child in children}
            children[:] = [by_sku[sku] for sku in shown]
        elif shown != expected:
            raise AssertionError(f"a list differs: {path} shows {shown[:9]}, not {expected[:9]}")
        self.lists_in_use.append(path)
        return children

    def follow_backrefs(self):
        """Copy the moves that ``back_populates`` makes at once, if it knows the former parent."""
        shared = self.state.shared_children()
        loaded_lists = [
            f"{variable}.lines"
            for variable in self.state.roots
            if variable in self.mapped and "lines" in vars(self.mapped[variable])
        ]
        for path in [*self.lists_in_use, *loaded_lists] if shared else ():
            shown = {child.sku for child in eval(path, self.mapped)}
            children = self.value(path)
            children[:] = [child for child in children if child.sku in shown or child not in shared]

    def load(self, variable):
        if variable not in self.mapped:
            method = "work.get" if self.has_work else "session.get_one"
            self.run_on_mapped(f'{variable} = {method}(Order, "{variable}")')

    def add_root(self, variable):
        self.state.roots[variable] = self.plain[variable]
        self.chosen_ids.add(self.plain[variable].id)
        if self.style.has_backrefs:
            self.follow_backrefs()
        if self.has_session:
            self.run_on_mapped(f"{'work' if self.has_work else 'session'}.add({variable})")

    def remove_root(self, variable):
        del self.state.roots[variable]
        self.run_on_mapped(f"{'work.remove' if self.has_work else 'session.delete'}({variable})")

    def decide(self):
        decision = self.state.decide(self.style)
        self.may_warn |= decision.sharing is not None
        return decision

    def run_in_savepoint(self, body):
        self.log("with suppress(PlannedError), session.begin_nested():")
        saved_state = copy.deepcopy(self.state)
        try:
            with self.mapped["session"].begin_nested(), self._indented():
                body()
        except PlannedError:
            self._restore(saved_state)

    def run_as_inner_command(self, body):
        outer_work = self.mapped["work"]
        saved_state = copy.deepcopy(self.state)
        decision = None

        def inner(work, session):
            nonlocal decision
            self.use(work, session)
            self.log("def inner(command, work, session):")
            with self._indented():
                body()
            self.log("with suppress(PlannedError, PragmaticError): app.execute(inner, None)")
            decision = self.decide()

        try:
            self.execute_inner(inner)
        except ConcurrencyError:
            raise
        except PlannedError:
            self.log("with suppress(PlannedError): app.execute(inner, None)")
            self._restore(saved_state)
        except PragmaticError as error:
            self.log(f"# The inner command has raised {type(error).__name__}.")
            if not (self.state.copy_function or (decision and decision.allows_refusal)):
                raise AssertionError(f"a correct inner command was refused: {error!r}") from error
            self._restore(saved_state)
        else:
            if decision.sharing or decision.has_unfinished_move:
                raise AssertionError(f"an inner command was not refused: {decision}")
        finally:
            self.mapped["work"] = outer_work

    @contextlib.contextmanager
    def _indented(self):
        self.depth += 1
        count = len(self.statements)
        try:
            yield
            if len(self.statements) == count:
                self.log("pass")
        finally:
            self.depth -= 1

    def _restore(self, saved_state):
        self.state = saved_state
        self._bind_plain_roots()

    def _bind_plain_roots(self):
        self.plain.update(self.state.roots, batch=self.state.batch)


def _is_refused(call):
    try:
        call()
    except UnitOfWorkError:
        return True
    return False


def _is_found(work, order_class, order_id):
    try:
        work.get(order_class, order_id)
    except AggregateNotFoundError:
        return False
    return True
