"""Refused commands and untracked aggregates in the unit of work that uses repositories."""

import dataclasses
import pickle
import threading

import attrs
import pytest

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.command_executor import CommandExecutor
from pragmatic_ddd.application.outbox import EventEncoding, OutboxUnitOfWork
from pragmatic_ddd.domain import EntityRule, MessageCode, RuleItem, TrackedList
from pragmatic_ddd.domain.pending import pending_state
from pragmatic_ddd.errors import BrokenRuleAggregateError
from pragmatic_ddd_local import InMemoryOutboxStore, InMemoryRepository


class Filled(DomainEvent, name="tank.filled"):
    litres: int


@dataclasses.dataclass(slots=True)
class Gauge:
    readings: dict[int, set[int]]


class Totalling:
    def trigger_data_sync_hook(self):
        self.total = sum(self.fills)


class Tank(Totalling, AggregateRoot, name="tank"):
    __transient__ = ("service",)
    fills: TrackedList[int] = attrs.Factory(TrackedList)
    gauge: Gauge = attrs.Factory(lambda: Gauge({0: set()}))
    total: int = 0

    def fill(self, litres):
        self.fills.append(litres)
        self.gauge.readings[0].add(litres)
        self.gauge.readings[litres] = set()
        self.gauge.readings = dict(self.gauge.readings)
        self.record_operation(f"fill-{litres}")
        self.collect_event(Filled(aggregate_id=self.id, litres=litres))
        return self


FITS = EntityRule[Tank](RuleItem(MessageCode("tank.full", "is full"), lambda tank: tank.total < 10))


@attrs.define
class Sink:
    """A serializer that notes the events."""

    litres: list[int] = attrs.Factory(list)

    def serialize(self, event):
        self.litres.append(event.litres)
        return b"{}"

    def __getattr__(self, name):
        return NotImplemented


@pytest.fixture
def sink():
    return Sink()


@pytest.fixture
def new_work(sink):
    store = InMemoryOutboxStore()
    tanks = InMemoryRepository(Tank, store.transactions)
    return lambda: OutboxUnitOfWork(
        transactions=store.transactions,
        store=store,
        encoding=EventEncoding(serializer=sink),
        repositories={Tank: tanks},
    )


@pytest.mark.parametrize("is_new", [True, False])
def test_a_refusal_after_the_hook_undoes_only_the_command(new_work, sink, caplog, is_new):
    commands = CommandExecutor(new_work)
    tank = Tank(id="t") if is_new else commands.execute(Tank(id="t"))
    tank.fill(1)

    assert not commands.try_execute(tank, lambda tank: tank.fill(50), rule=FITS).is_satisfied
    with pytest.raises(BrokenRuleAggregateError):
        commands.execute(tank, lambda tank: tank.fill(50), rule=FITS)
    assert tank.gauge == Gauge({0: {1}, 1: set()})
    assert list(tank.triggered_operations) == ["fill-1"]
    commands.execute(tank, lambda tank: tank.fill(2), rule=FITS)

    assert new_work().get(Tank, "t").fills == sink.litres == [1, 2]
    assert not caplog.text


def test_a_refusal_restores_a_loaded_aggregate_to_its_stored_state(new_work):
    CommandExecutor(new_work).execute(Tank(id="t").fill(1))
    with new_work() as work:
        tank = work.get(Tank, "t").fill(50)
        work.register(tank, rule=FITS)
        with pytest.raises(BrokenRuleAggregateError):
            work.commit()

    assert (tank.fills, tank.version, len(tank.triggered_events)) == ([1], 1, 0)


def test_a_refusal_does_not_rewind_a_service_in_a_transient_field(new_work):
    tank = Tank(id="t").fill(50)
    tank.service = Sink()

    with pytest.raises(BrokenRuleAggregateError):
        CommandExecutor(new_work).execute(
            tank, lambda tank: tank.service.litres.append(1), rule=FITS
        )

    assert tank.service.litres == [1]


def test_an_aggregate_that_was_loaded_past_the_unit_of_work_is_named(new_work, caplog):
    CommandExecutor(new_work).execute(Tank(id="t"))
    with new_work() as work:
        work.repositories[Tank].find_by_id("t").fill(1)
        work.commit()

    assert "the events of tank 't' (tank.filled) are not stored" in caplog.text


def test_an_aggregate_that_release_0_5_has_pickled_still_collects(monkeypatch):
    tank = Tank(id="t").fill(1)
    released = ("events", "operations", "broken_rules")
    monkeypatch.setattr(
        type(pending_state(tank)),
        "__getstate__",
        lambda pending: {name: getattr(pending, name) for name in released},
    )

    assert len(pickle.loads(pickle.dumps(tank)).fill(2).triggered_events) == 2


class Numbers:
    last = 0


@dataclasses.dataclass
class LockedNumbers:
    last: int = 0
    lock: object = dataclasses.field(default_factory=threading.RLock)


@pytest.mark.parametrize(
    ("kind", "field", "is_in_list", "is_restored"),
    [
        (Numbers, "numbers", False, False),
        (LockedNumbers, "numbers", False, False),
        (LockedNumbers, "numbers", True, False),
        (Numbers, "service", True, False),
        (Numbers, "children", True, True),
    ],
)
def test_a_refusal_restores_children_but_not_services(
    new_work, kind, field, is_in_list, is_restored
):
    numbers = kind()
    tank = Tank(id="t").fill(50)
    setattr(tank, field, [numbers] if is_in_list else numbers)

    def take_number(_tank):
        numbers.last += 1

    with pytest.raises(BrokenRuleAggregateError):
        CommandExecutor(new_work).execute(tank, take_number, rule=FITS)

    assert numbers.last == (0 if is_restored else 1)
