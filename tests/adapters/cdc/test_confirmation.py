"""Which rows an offset confirms, for given log positions."""

import attrs
import pytest

from pragmatic_ddd_cdc import confirmation
from pragmatic_ddd_cdc.binlog import Binlog
from pragmatic_ddd_cdc.confirmation import Confirmations
from pragmatic_ddd_cdc.transaction_log import LogState, TableName


@attrs.define
class Timeline:
    """Waiting ids and a log in which each commit takes 10 positions."""

    waiting: set[int] = attrs.Factory(set)
    now: LogState = attrs.Factory(lambda: LogState(identity=(1,), end=100))
    during_read: list[int] = attrs.Factory(list)
    confirmations: Confirmations = attrs.Factory(Confirmations, takes_self=True)

    def commit(self, *ids):
        self.waiting.update(ids)
        self.now = attrs.evolve(self.now, end=self.now.end + 10)

    def round(self, sent):
        before, state = set(self.waiting), self.now
        self.waiting.difference_update(self.confirmations.passed(state, sent))
        self.confirmations.remember(self, state)
        return sorted(before - self.waiting)

    def waiting_ids(self, *, after_id, limit):
        if self.during_read:
            self.commit(self.during_read.pop())
        return sorted(row_id for row_id in self.waiting if row_id > after_id)[:limit]

    def state(self):
        return self.now

    def advance(self, row_id):
        assert row_id in self.waiting


@pytest.fixture
def log():
    return Timeline()


def test_rows_are_confirmed_once_the_offset_is_past_their_position(log):
    log.commit(1, 2)
    assert log.round(None) == []
    log.commit(3)
    assert log.round(110) == []
    assert log.round(None) == []
    assert log.round(111) == [1, 2]
    log.commit()
    assert log.round(121) == [3]


def test_the_position_is_read_after_the_ids(log):
    log.during_read = [1]
    log.round(None)

    assert log.round(105) == []


def test_the_slot_must_be_past_the_position_too(log):
    log.now = attrs.evolve(log.now, consumed=110)
    log.commit(1)
    log.round(None)

    assert log.round(111) == []


@pytest.mark.parametrize("change", [{"identity": (2,)}, {"end": 50}])
def test_positions_are_forgotten_after_a_restart_or_a_reset_of_the_log(log, change):
    log.commit(1)
    log.round(None)
    log.now = attrs.evolve(log.now, **change)

    assert log.round(111) == []


def test_a_late_commit_with_a_small_id_is_confirmed_under_constant_load(log, monkeypatch):
    monkeypatch.setattr(confirmation, "_PAGE_SIZE", 20)
    monkeypatch.setattr(confirmation, "_MAX_ROUND_SIZE", 100)
    for start in range(100, 1000, 50):
        log.commit(*range(start, start + 50), *([1] if start == 300 else []))
        log.round(log.now.end - 15)

    assert min(log.waiting) >= 850


def test_binlog_positions_are_ordered_across_files_of_one_server():
    binlog = Binlog(None, "shop", TableName("shop", "outbox"), True, "")
    state = LogState(identity=(1, "log"), end=0)

    def position(file, pos=4, server_id=1):
        return binlog.position_of({"file": file, "pos": pos, "server_id": server_id}, state)

    assert position("log.999999", 2**33) < position("log.1000000") < position("log.1000000", 5)
    assert position("other.000001") is position("log.000001", server_id=2) is None
    assert binlog.position_of({}, state) is None
