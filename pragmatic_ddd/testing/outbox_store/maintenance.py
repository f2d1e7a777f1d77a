"""Outbox store contract tests for rescheduling, dead letters, the backlog and purging."""

import datetime as dt
from typing import Any

import pytest

from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import Backlog, OutboxStatus
from pragmatic_ddd.testing.messages import (
    A_MINUTE,
    a_message,
    a_reservation,
    delivered,
    failed,
    message_ids,
)
from pragmatic_ddd.testing.outbox_store.binding import OutboxStoreBinding, claim_all, row

_DAY = dt.timedelta(days=1)
_HALF_AN_HOUR = dt.timedelta(minutes=30)
_TOLERANCE = dt.timedelta(seconds=20)
_ROUNDING = dt.timedelta(milliseconds=1)  # some databases compute times in floating point


class ReschedulingContract(OutboxStoreBinding):
    """Tests rescheduling of rows behind a dead letter and after the clock moves backwards."""

    def test_new_rows_blocked_by_a_dead_letter_are_postponed(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])
        store.mark_failed(failed(*claim_all(store)))
        store.store([a_message("m2", version=2), a_message("m3", of="2")])
        self.pass_time(store, A_MINUTE)  # a new row would be postponed for only a second

        assert store.reschedule() == 1
        assert store.reschedule() == 0
        assert message_ids(claim_all(store)) == ["m3"]
        entry = row(store, "m2")
        assert entry.due_at <= entry.created_at + dt.timedelta(hours=1) + _TOLERANCE

    def test_rows_are_rescheduled_after_a_large_backward_clock_step(
        self, store: IOutboxStore
    ) -> None:
        stored = store.store([a_message("m1"), a_message("m2"), a_message("m3", of="2")])
        (owned,) = store.claim([stored[2].id], lease=A_MINUTE)
        self.pass_time(store, -_DAY)
        assert store.backlog().oldest_unsent_age == dt.timedelta()
        assert claim_all(store) == []

        assert store.reschedule() == 3

        assert message_ids(claim_all(store)) == ["m1", "m2"]
        self.pass_time(store, A_MINUTE)
        taken = [claim for _ in range(3) for claim in claim_all(store) if claim.id == owned.id]
        assert len(taken) == 1

    def test_rows_are_rescheduled_after_a_small_backward_clock_step(
        self, store: IOutboxStore
    ) -> None:
        store.store([a_message("new"), a_message("next")])
        (tried,) = store.claim([store.store([a_message("tried", of="2")])[0].id], lease=A_MINUTE)
        store.retry_later(failed(tried))
        (owned,) = store.claim([store.store([a_message("owned", of="3")])[0].id], lease=A_MINUTE)
        self.pass_time(store, -_HALF_AN_HOUR)

        assert store.reschedule() == 4
        assert store.reschedule() == 0

        assert sorted(message_ids(claim_all(store))) == ["new", "next", "tried"]
        assert store.mark_sent(delivered(owned)) == 1

    def test_lease_keeps_its_duration_after_a_small_backward_clock_step(
        self, store: IOutboxStore
    ) -> None:
        store.store([a_message(of="1")], reservation=a_reservation())
        store.store([a_message(of="2")])
        claim_all(store)
        self.pass_time(store, -_HALF_AN_HOUR)
        store.reschedule()

        self.pass_time(store, A_MINUTE - _TOLERANCE)
        assert claim_all(store) == []
        self.pass_time(store, _TOLERANCE)
        taken = [claim.message.aggregate_id for _ in range(3) for claim in claim_all(store)]
        assert sorted(taken) == ["1", "2"]

    def test_backlog_age_grows_again_after_a_backward_clock_step(self, store: IOutboxStore) -> None:
        store.store([a_message()])
        self.pass_time(store, -_HALF_AN_HOUR)
        assert store.backlog().oldest_unsent_age == dt.timedelta()
        store.reschedule()

        self.pass_time(store, A_MINUTE)

        assert A_MINUTE <= store.backlog().oldest_unsent_age < A_MINUTE + _TOLERANCE

    def test_postponed_rows_and_rows_in_backoff_are_not_rescheduled(
        self, store: IOutboxStore
    ) -> None:
        store.store([a_message("dead"), a_message("tried", of="2")])
        dead, tried = claim_all(store)
        store.mark_failed(failed(dead))
        store.retry_later(failed(tried, retry_in=2 * A_MINUTE))
        store.store([a_message("postponed")])
        self.pass_time(store, A_MINUTE)  # a new row would be postponed for only a second
        assert store.reschedule() == 1
        before = [row(store, name) for name in ("postponed", "tried")]

        assert store.reschedule() == 0
        assert [row(store, name) for name in ("postponed", "tried")] == before

    def test_retry_scheduled_while_the_clock_was_ahead_becomes_due(
        self, store: IOutboxStore
    ) -> None:
        store.store([a_message("tried")])
        (claimed,) = claim_all(store)
        self.pass_time(store, _DAY)
        store.retry_later(failed(claimed))
        self.pass_time(store, -_DAY)
        assert claim_all(store) == []

        assert store.reschedule() == 1

        assert message_ids(claim_all(store)) == ["tried"]

    def test_active_lease_survives_a_backward_clock_step(self, store: IOutboxStore) -> None:
        store.store([a_message()])
        (claimed,) = claim_all(store)
        self.pass_time(store, -_DAY)
        store.reschedule()

        assert claim_all(store) == []
        assert store.mark_sent(delivered(claimed)) == 1


class DeadLetterContract(OutboxStoreBinding):
    """Tests listing, replaying and skipping dead letters."""

    def test_dead_letters_are_listed_page_by_page(self, store: IOutboxStore) -> None:
        stored = store.store([a_message(of=str(number)) for number in range(5)])
        store.mark_failed(failed(*claim_all(store)))
        ids = [row.id for row in stored]

        assert [letter.id for letter in store.list_failed()] == ids
        assert [letter.id for letter in store.list_failed(limit=2)] == ids[:2]
        assert [letter.id for letter in store.list_failed(limit=2, after_id=ids[1])] == ids[2:4]
        assert store.list_failed(after_id=ids[4]) == []

    def test_a_replayed_message_is_due_and_has_no_attempts(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])
        store.mark_failed(failed(*claim_all(store)))

        assert store.replay(["m1", "unknown", "m1"]) == 1

        (claimed,) = claim_all(store)
        assert (claimed.attempts, claimed.failures, claimed.taken_over) == (0, 0, False)
        assert store.replay(["m1"]) == 0
        assert store.list_failed() == []

    def test_replayed_dead_letter_and_its_successors_are_claimed_in_order(
        self, store: IOutboxStore
    ) -> None:
        stored = store.store([a_message(f"m{number}") for number in range(5)])
        store.mark_failed(failed(*store.claim([stored[0].id], lease=A_MINUTE)))
        store.store([a_message("m5", version=2)])
        store.reschedule()

        assert store.replay(["m0"]) == 1

        assert message_ids(claim_all(store)) == [f"m{number}" for number in range(6)]

    def test_a_skipped_message_no_longer_blocks(self, store: IOutboxStore) -> None:
        stored = store.store([a_message(f"m{number}") for number in range(3)])
        store.mark_failed(failed(*store.claim([stored[0].id], lease=A_MINUTE), error="too large"))
        store.store([a_message("m3", version=2)])
        store.reschedule()

        assert store.skip(["m0", "m1", "unknown"], by="Ada", reason="sent by hand") == 1

        entry = row(store, "m0")
        assert entry.status is OutboxStatus.SKIPPED
        assert entry.sent_at is not None
        assert entry.last_error is not None
        for part in ("Ada", "sent by hand", "too large"):
            assert part in entry.last_error
        assert message_ids(claim_all(store)) == ["m1", "m2", "m3"]

    def test_a_skipped_message_is_replayed_only_out_of_order(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])
        store.mark_failed(failed(*claim_all(store)))
        store.skip(["m1"], by="Ada\0", reason="x" * 100_000)

        assert store.replay(["m1"]) == 0
        assert claim_all(store) == []
        assert store.replay(["m1"], out_of_order=True) == 1
        assert row(store, "m1").sent_at is None
        assert message_ids(claim_all(store)) == ["m1"]

    def test_only_dead_letters_are_replayed_and_skipped(self, store: IOutboxStore) -> None:
        store.store([a_message(f"m{number}", of=str(number)) for number in range(3)])
        sent, *_ = store.claim_pending(batch_size=2, lease=A_MINUTE)
        store.mark_sent(delivered(sent))
        names = ["m0", "m1", "m2", "nul\0", "half\ud800"]
        before = [row(store, name) for name in names[:3]]

        assert store.replay(names, out_of_order=True) == 0
        assert store.skip(names, by="me", reason="none") == 0
        assert store.replay([]) == store.skip([], by="me", reason="none") == 0

        assert [row(store, name) for name in names[:3]] == before

    def test_single_string_is_rejected_as_a_list_of_ids(self, store: IOutboxStore) -> None:
        store.store([a_message("m")])
        store.mark_failed(failed(*claim_all(store)))

        with pytest.raises(TypeError, match=r"message_ids = 'm': expected a list"):
            store.replay("m")
        with pytest.raises(TypeError, match=r"message_ids = 'm': expected a list"):
            store.skip("m", by="me", reason="obsolete")

        assert row(store, "m").status is OutboxStatus.FAILED

    def test_non_string_message_ids_are_rejected(self, store: IOutboxStore) -> None:
        store.store([a_message("m")])
        store.mark_failed(failed(*claim_all(store)))
        ids: Any = ["m", 1]

        with pytest.raises(TypeError, match=r"message_ids\[1\] = 1: expected a str"):
            store.replay(ids)
        with pytest.raises(TypeError, match=r"message_ids\[1\] = 1: expected a str"):
            store.skip(ids, by="me", reason="obsolete")
        with pytest.raises(TypeError, match=r"message_id = 1: expected a str"):
            store.find(ids[1])

        assert row(store, "m").status is OutboxStatus.FAILED

    def test_skip_requires_an_operator_and_a_reason(self, store: IOutboxStore) -> None:
        store.store([a_message("m")])
        store.mark_failed(failed(*claim_all(store)))
        nobody: Any = None

        with pytest.raises(ValueError, match=r"by = '': must not be blank"):
            store.skip(["m"], by="", reason="obsolete")
        with pytest.raises(ValueError, match=r"reason = ' .*': must not be blank"):
            store.skip(["m"], by="me", reason=" \n")
        with pytest.raises(TypeError, match=r"by = None: expected a str"):
            store.skip(["m"], by=nobody, reason="obsolete")
        with pytest.raises(ValueError, match=r"reason = '': must not be blank"):
            store.skip([], by="me", reason="")

        assert row(store, "m").status is OutboxStatus.FAILED

    def test_list_failed_rejects_invalid_arguments(self, store: IOutboxStore) -> None:
        store.store([a_message("m")])
        store.mark_failed(failed(*claim_all(store)))
        text: Any = "5"

        for too_small in (0, -1):
            with pytest.raises(ValueError, match=rf"limit = {too_small}: (must be )?at least 1"):
                store.list_failed(limit=too_small)
        with pytest.raises(TypeError, match=r"limit = '5': expected an int"):
            store.list_failed(limit=text)
        with pytest.raises(TypeError, match=r"after_id = '5': expected an int"):
            store.list_failed(after_id=text)


class OperatingContract(OutboxStoreBinding):
    """Tests backlog statistics, the next due time and purging."""

    def test_an_empty_store_has_no_backlog(self, store: IOutboxStore) -> None:
        assert store.backlog() == Backlog(
            pending=0, processing=0, failed=0, oldest_unsent_age=dt.timedelta()
        )
        assert store.next_due_in() is None
        assert store.list_failed() == []
        assert store.find("m1") is None
        assert store.reschedule() == 0

    def test_backlog_counts_unsent_messages(self, store: IOutboxStore) -> None:
        store.store([a_message(of=str(number)) for number in range(6)])
        sent, dead, *_ = store.claim_pending(batch_size=4, lease=A_MINUTE)
        store.mark_sent(delivered(sent))
        store.mark_failed(failed(dead))
        self.pass_time(store, dt.timedelta(hours=2))
        store.store([a_message("young", of="young")])

        backlog = store.backlog()

        assert (backlog.pending, backlog.processing, backlog.failed) == (3, 2, 1)
        age = backlog.oldest_unsent_age
        assert dt.timedelta(hours=2) <= age < dt.timedelta(hours=2) + _TOLERANCE

    def test_backlog_age_ignores_dead_letters(self, store: IOutboxStore) -> None:
        store.store([a_message()])
        store.mark_failed(failed(*claim_all(store)))
        self.pass_time(store, _DAY)

        assert store.backlog().oldest_unsent_age == dt.timedelta()

    def test_next_due_in_returns_the_earliest_future_due_time(self, store: IOutboxStore) -> None:
        store.store([a_message(of="1"), a_message(of="2"), a_message(of="3")])
        assert store.next_due_in() is None
        first, second, _ = claim_all(store, lease=dt.timedelta(minutes=3))
        store.retry_later(failed(first, retry_in=dt.timedelta(minutes=2)))
        store.retry_later(failed(second, retry_in=dt.timedelta(minutes=1)))

        due_in = store.next_due_in()

        assert due_in is not None
        assert A_MINUTE - _TOLERANCE < due_in <= A_MINUTE + _ROUNDING

    def test_reserved_row_is_due_after_its_grace_period(self, store: IOutboxStore) -> None:
        (stored,) = store.store([a_message()], reservation=a_reservation())

        due_in = store.next_due_in()

        if stored.claim is None:
            assert due_in is None
        else:
            assert due_in is not None
            assert A_MINUTE - _TOLERANCE < due_in <= A_MINUTE + _ROUNDING

    def test_purge_rejects_invalid_arguments(self, store: IOutboxStore) -> None:
        store.store([a_message("m")])
        store.mark_sent(delivered(*claim_all(store)))
        number: Any = 7

        with pytest.raises(ValueError, match=r"batch_size = 0: (must be )?at least 1"):
            store.purge(older_than=dt.timedelta(), batch_size=0)
        with pytest.raises(TypeError, match=r"older_than = 7: expected a timedelta"):
            store.purge(older_than=number)

        assert row(store, "m").status is OutboxStatus.SENT

    def test_purge_deletes_only_old_sent_and_skipped_rows(self, store: IOutboxStore) -> None:
        store.store([a_message(f"m{number}", of=str(number)) for number in range(5)])
        sent, skipped, dead, processing = store.claim_pending(batch_size=4, lease=A_MINUTE)
        store.mark_sent(delivered(sent))
        store.mark_failed(failed(skipped, dead))
        store.skip([skipped.message.message_id], by="me", reason="obsolete")
        assert store.purge(older_than=_DAY) == 0
        self.pass_time(store, _DAY)

        assert store.purge(older_than=_DAY) == 2

        assert store.find(sent.message.message_id) is None
        assert store.find(skipped.message.message_id) is None
        assert row(store, dead.message.message_id).status is OutboxStatus.FAILED
        assert row(store, processing.message.message_id).status is OutboxStatus.PROCESSING
        assert store.purge(older_than=_DAY) == 0

    def test_a_purge_deletes_one_batch(self, store: IOutboxStore) -> None:
        store.store([a_message(of=str(number)) for number in range(7)])
        store.mark_sent(delivered(*claim_all(store)))
        self.pass_time(store, _DAY)

        purged = [store.purge(older_than=_DAY, batch_size=3) for _ in range(4)]

        assert purged == [3, 3, 1, 0]

    def test_row_ids_are_not_reused_after_a_purge(self, store: IOutboxStore) -> None:
        (first,) = store.store([a_message()])
        store.mark_sent(delivered(*claim_all(store)))
        store.purge(older_than=dt.timedelta())

        (second,) = store.store([a_message()])

        assert second.id > first.id
