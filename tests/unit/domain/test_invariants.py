"""Invariants without a database: their declaration, and the unit of work over repositories."""

import functools

import attrs
import pytest

from pragmatic_ddd import AggregateRoot, DomainEvent, Entity, check_invariants, invariant
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.domain import MessageCode
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_local import InMemoryOutboxStore, InMemoryRepository
from tests.unit.application.orders import work_on


class Boarded(DomainEvent, name="lift.boarded"):
    pass


class Limited:
    @invariant("at most 10, not {total}")
    def _within_limit(self):
        return self.total <= 10


class Lift(Limited, AggregateRoot, name="lift"):
    loads: list[int] = attrs.Factory(list)
    total: int = 0

    def board(self, load):
        self.loads.append(load)
        self.collect_event(Boarded(aggregate_id=self.id))

    def trigger_data_sync_hook(self):
        self.total = sum(self.loads)

    @invariant(MessageCode("lift.empty", "is empty"))
    def has_load(self):
        return bool(self.loads)


def test_every_failure_is_listed_and_the_hook_is_not_called():
    with pytest.raises(BrokenRuleAggregateError) as raised:
        check_invariants(Lift(id=1, total=11), Lift(id=2, loads=[50]), Lift(id=3))

    assert [error.code for error in raised.value] == ["within_limit", "lift.empty", "lift.empty"]
    assert raised.value.errors[0].text == "at most 10, not 11"
    assert raised.value.errors[0].parameters == {"total": 11}


def test_an_override_remains_an_invariant():
    class FreightLift(Lift):
        def has_load(self):
            return len(self.loads) > 1

    with pytest.raises(BrokenRuleAggregateError, match="is empty"):
        check_invariants(FreightLift(id=1, loads=[1]))


def test_a_soft_deleted_aggregate_passes():
    lift = Lift(id=1)
    lift.is_deleted = True
    check_invariants(lift)


async def is_true_later(self):
    return True


@pytest.mark.parametrize(
    ("message", "body", "expected"),
    [
        ("text", lambda self: 1 / 0, "raised ZeroDivisionError"),
        ("text", lambda self: None, "got None"),
        ("text", lambda self: self.loads, "got list"),
        ("text", is_true_later, "returned a coroutine"),
        ("{totl}", lambda self: True, "unknown placeholder {totl}"),
        ("{board}", lambda self: True, "unknown placeholder {board}"),
        ("{loads:d}", lambda self: False, "its message raised"),
    ],
)
def test_a_faulty_invariant_is_named(message, body, expected):
    class Faulty(Lift):
        @invariant(message)
        def is_safe(self):
            return body(self)

    with pytest.raises(TypeError, match=f"invariant Faulty.is_safe .*{expected}"):
        check_invariants(Faulty(id=1, loads=[1]))


@pytest.mark.parametrize(
    "wrap", [property, staticmethod, classmethod, functools.cached_property, functools.cache]
)
def test_an_invariant_must_be_a_plain_method(wrap):
    def is_safe(self):
        return True

    with pytest.raises(TypeError, match="is_safe must be a plain method"):
        invariant("text")(wrap(is_safe))
    with pytest.raises(TypeError, match="is_safe must be a plain method"):
        type("Faulty", (Lift,), {"is_safe": wrap(invariant("text")(is_safe))})


@pytest.mark.parametrize(
    ("mistake", "expected"),
    [
        (lambda: invariant(Lift.board), "needs a message.*Lift.board"),
        (lambda: invariant("text")(is_true_later), "is_true_later must be a synchronous"),
        (lambda: invariant("text")(Lift.board), "Lift.board must take only self"),
        (lambda: invariant("text")(Lift.has_load), "Lift.has_load has two messages"),
        (lambda: type("Door", (Limited, Entity), {}), "Door._within_limit would never be checked"),
        (lambda: check_invariants([Lift(id=1)]), "expects aggregate roots, got list"),
    ],
)
def test_misuse_is_rejected(mistake, expected):
    with pytest.raises(TypeError, match=expected):
        mistake()


def test_a_command_in_memory_is_checked_after_the_hook_and_leaves_nothing():
    store = InMemoryOutboxStore()
    lifts = InMemoryRepository(Lift, store.transactions)
    commands = CommandExecutor(lambda: work_on(store, {Lift: lifts}))
    lift = commands.execute(Lift(id=1, loads=[4]))

    assert commands.try_execute(lift, lambda lift: lift.board(6)).is_satisfied
    assert not commands.try_execute(lift, lambda lift: lift.board(7)).is_satisfied
    with commands.units_of_work() as work:
        work.get(Lift, 1).board(7)
        assert not work.try_commit().is_satisfied
    with pytest.raises(BrokenRuleAggregateError, match="not 11"):
        commands.execute(lift, lambda lift: lift.board(7))
    with pytest.raises(BrokenRuleAggregateError):
        lifts.save(Lift(id=2))
    commands.execute(lift, lambda lift: lift.board(1))

    assert (lifts.find_by_id(1).loads, lift.version, len(store.messages())) == ([4, 1], 2, 1)
    assert not lifts.exists_by_id(2)
