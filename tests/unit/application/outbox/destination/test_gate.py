"""When a gate repeats its decision, and how it holds and releases its senders' lease."""

import attrs
import pytest

from pragmatic_ddd.application.outbox.destination import gate as gate_module
from pragmatic_ddd.application.outbox.destination import rule
from pragmatic_ddd.application.outbox.destination.gate import DestinationGate
from pragmatic_ddd.application.outbox.destination.identity import Destination
from pragmatic_ddd.application.outbox.destination.state import DestinationRecord, OutboxState
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError
from tests.support.forked import exit_codes, in_child
from tests.support.script import needs_fork
from tests.support.waiting import eventually

START = 10_000.0
OWN = Destination(name="own", derived_name="own")
OTHER_LEASE = {"another process": START + 1000}
OF_A_RUNNING_RIVAL = DestinationRecord(
    present="rival", since=1, admitted_at={"rival": 1}, has_sent=True, leases=OTHER_LEASE
)
# Without a lease, so that only the move can stop the old senders.
AFTER_A_CONFIRMED_MOVE = attrs.evolve(OF_A_RUNNING_RIVAL, retired="own", leases={})


class Sender:
    """Stands for a relay or an eager publisher."""


@attrs.define
class Clock:
    now: float = START

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@attrs.define
class InMemoryRecords:
    clock: Clock
    record: DestinationRecord | None = None
    has_table: bool = True
    is_down: bool = False
    reads: int = 0

    def read_destination(self, _own, _started_at):
        if self.is_down:
            raise OutboxStoreError("the connection was lost")
        self.reads += 1
        return OutboxState(now=self.clock.now, record=self.record, can_store=self.has_table)

    def latest_destinations(self, _after):
        return []

    def update_destination(self, own, started_at, change):
        state = self.read_destination(own, started_at)
        if (changed := change(state)) is not None:
            self.record = changed
        return state


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(gate_module, "time", clock)
    return clock


@pytest.fixture
def records(clock):
    return InMemoryRecords(clock)


@pytest.fixture
def gate(records):
    return DestinationGate(OWN, records, "outbox", START)


def test_the_first_sender_becomes_the_destination_of_a_new_outbox(gate, records):
    assert gate.may_claim()
    assert records.record == DestinationRecord(
        present="own", since=START, admitted_at={"own": START}
    )


@pytest.mark.parametrize("has_roles", [True, False])
def test_a_refusal_offers_roles_only_to_a_caller_that_has_them(gate, records, has_roles):
    records.record = OF_A_RUNNING_RIVAL

    with pytest.raises(ConfigurationError, match="table outbox sends to rival") as caught:
        gate.check(has_roles=has_roles)

    assert ("roles=[]" in str(caught.value)) is has_roles


def test_a_refused_sender_claims_nothing_but_sends_its_own_commits(gate, records):
    records.record = OF_A_RUNNING_RIVAL

    assert not gate.may_claim()
    assert gate.may_send_own_rows()
    assert not gate.check_health().is_ready
    assert records.record == OF_A_RUNNING_RIVAL


def test_a_refusal_is_logged_once(gate, records, caplog):
    records.record = OF_A_RUNNING_RIVAL

    gate.may_claim()
    gate.may_claim()

    assert caplog.text.count("this process relays nothing") == 1


def test_an_admission_is_reused_until_the_next_check_is_due(gate, records, clock):
    assert gate.may_claim()
    records.record = OF_A_RUNNING_RIVAL

    clock.now += rule.CHECK_SECONDS - 1
    assert gate.may_claim()
    clock.now += 1
    assert not gate.may_claim()


def test_a_confirmed_move_stops_even_the_own_commits_of_an_admitted_sender(gate, records, clock):
    assert gate.may_send_own_rows()

    records.record = AFTER_A_CONFIRMED_MOVE
    clock.now += rule.CHECK_SECONDS

    assert not gate.may_send_own_rows()
    assert gate.refusal == rule.Refusal("rival", rule.Reason.MOVED)
    assert records.record == AFTER_A_CONFIRMED_MOVE


def test_a_running_sender_learns_of_a_move_without_asking(gate, records, monkeypatch):
    monkeypatch.setattr(rule, "CHECK_SECONDS", 0.001)

    with gate.holding(Sender()):
        assert gate.may_claim()
        records.record = AFTER_A_CONFIRMED_MOVE

        eventually(lambda: gate.refusal == rule.Refusal("rival", rule.Reason.MOVED))


def test_an_outage_before_the_first_decision_is_raised(gate, records):
    records.is_down = True

    with pytest.raises(OutboxStoreError, match="the connection was lost"):
        gate.may_claim()


@pytest.mark.parametrize(("record", "may_claim"), [(None, True), (OF_A_RUNNING_RIVAL, False)])
def test_a_later_outage_keeps_the_last_decision(gate, records, clock, record, may_claim):
    records.record = record
    gate.may_claim()

    records.is_down = True
    clock.now += rule.CHECK_SECONDS

    assert gate.may_claim() is may_claim


def test_an_outbox_without_a_table_or_receipts_is_read_only_once(gate, records, clock):
    records.has_table = False
    assert gate.may_claim()

    clock.now += rule.PROVISIONAL_SECONDS

    assert gate.may_claim()
    assert records.reads == 1


def test_a_sender_that_starts_after_a_check_takes_its_lease_at_once(gate, records):
    gate.check()
    assert records.record.leases == {}

    with gate.holding(Sender()):
        gate.check()

        assert list(records.record.leases.values()) == [START + rule.LEASE_SECONDS]


def test_the_last_sender_releases_the_lease_of_its_own_process(gate, records):
    records.record = DestinationRecord(
        present="own", since=1, admitted_at={"own": 1}, leases=OTHER_LEASE
    )

    with gate.holding(Sender()):
        with gate.holding(Sender()):
            gate.check()
        assert len(records.record.leases) == 2

    eventually(lambda: records.record.leases == OTHER_LEASE, lambda: records.record)


def test_the_lease_stays_if_a_sender_starts_while_it_is_being_released(clock):
    successor = Sender()
    releases = []

    class RacingRecords(InMemoryRecords):
        def update_destination(self, own, started_at, change):
            if self.record is None:
                return super().update_destination(own, started_at, change)
            with gate.holding(successor):
                state = super().update_destination(own, started_at, change)
            releases.append(self.record)
            return state

    gate = DestinationGate(OWN, RacingRecords(clock), "outbox", START)
    with gate.holding(Sender()):
        gate.check()

    eventually(lambda: releases)
    assert len(releases[0].leases) == 1


@needs_fork
def test_a_forked_child_takes_a_lease_of_its_own(gate, records):
    def send_in_child():
        with gate.holding(Sender()):
            gate.check()
            assert len(records.record.leases) == 2

    with gate.holding(Sender()):
        gate.check()

        assert exit_codes([in_child(send_in_child)]) == [0]
