"""Outbox store contract tests for storing messages and recording results."""

import datetime as dt
import time
from collections.abc import Callable

import pytest

from pragmatic_ddd.errors import OutboxStoreError
from pragmatic_ddd.ports.outbox import IOutboxStore
from pragmatic_ddd.ports.outbox_message import ClaimedMessage, OutboxStatus
from pragmatic_ddd.testing.messages import (
    A_MINUTE,
    a_message,
    a_reservation,
    delivered,
    failed,
    message_ids,
)
from pragmatic_ddd.testing.outbox_store.binding import OutboxStoreBinding, claim_all, row

_SURROGATES = range(0xD800, 0xE000)
_SAMPLE = [
    *range(0x20, 0x3000),
    *range(0xD000, 0xE100),
    *range(0xFFF0, 0x10010),
    0x1F600,
    0x20000,
    0x2FFFF,
    0x10FFFF,
]
_AWKWARD_PAYLOADS = (
    '{"b":1,"a":1.10,"a":2}',
    " [1 , 2]\n",
    r'"\u0000 \ud800 \\ \" \/ \n %s %(x)s %% :name ? $1 {outbox}"',
    "\"'' `` -- /* ; \t \u2028 \N{BYTE ORDER MARK}\"",
)
Verb = Callable[[IOutboxStore, ClaimedMessage], int]
_VERBS: dict[str, Verb] = {
    "mark_sent": lambda store, claimed: store.mark_sent(delivered(claimed)),
    "release": lambda store, claimed: store.release([claimed]),
    "retry_later": lambda store, claimed: store.retry_later(failed(claimed)),
    "mark_failed": lambda store, claimed: store.mark_failed(failed(claimed)),
}
every_verb = pytest.mark.parametrize("verb", _VERBS.values(), ids=_VERBS.keys())


class CallerError(Exception):
    """Simulates a failure in the caller's transaction."""


class StoringContract(OutboxStoreBinding):
    """Tests that storing joins the caller's transaction and preserves every field."""

    def test_messages_are_stored_in_the_given_order(self, store: IOutboxStore) -> None:
        messages = [a_message(f"m{number}", of=str(number % 3)) for number in range(20)]

        stored = store.store(messages)

        assert [row.message for row in stored] == messages
        ids = [row.id for row in stored]
        assert ids == sorted(set(ids))

    def test_storing_no_messages_returns_an_empty_list(self, store: IOutboxStore) -> None:
        assert store.store([]) == []
        assert store.store([], reservation=a_reservation()) == []

    def test_every_message_field_round_trips(self, store: IOutboxStore) -> None:
        message = a_message(of="A/1 ä", version=2**40, headers={"traceparent": "00-1", "x": "ü😀"})
        store.store([message])

        (claimed,) = claim_all(store)
        assert claimed.message == message
        assert row(store, message.message_id).message == message

    def test_payload_bytes_are_preserved_exactly(self, store: IOutboxStore) -> None:
        for number, text in enumerate(_AWKWARD_PAYLOADS):
            store.store([a_message(f"m{number}", of=str(number), payload=text.encode())])

            assert row(store, f"m{number}").message.payload == text.encode()

    def test_unicode_payload_round_trips(self, store: IOutboxStore) -> None:
        text = "".join(chr(code) for code in _SAMPLE if code not in _SURROGATES)
        store.store([a_message("m1", payload=text.encode())])

        assert row(store, "m1").message.payload.decode() == text

    @pytest.mark.parametrize("size", [65_535, 65_536, 1_000_000])
    def test_large_payload_is_not_truncated(self, store: IOutboxStore, size: int) -> None:
        payload = ("😀" * (size // 4) + "x" * (size % 4)).encode()
        store.store([a_message("m1", payload=payload)])

        assert row(store, "m1").message.payload == payload

    def test_duplicate_message_id_fails_the_whole_call(self, store: IOutboxStore) -> None:
        store.store([a_message("m1", of="1")])

        with pytest.raises(OutboxStoreError):
            store.store([a_message("m2", of="2"), a_message("m1", of="3")])

        assert store.find("m2") is None
        assert row(store, "m1").message.aggregate_id == "1"

    def test_storing_joins_the_callers_transaction(self, store: IOutboxStore) -> None:
        transactions = self.transactions(store)

        def work() -> None:
            store.store([a_message("m1", of="1")])
            store.store([a_message("m2", of="2")])

        transactions.execute(work)

        assert row(store, "m1").status == row(store, "m2").status == OutboxStatus.PENDING

    def test_rollback_discards_stored_messages(self, store: IOutboxStore) -> None:
        transactions = self.transactions(store)

        def work() -> None:
            store.store([a_message("m1")], reservation=a_reservation())
            raise CallerError

        with pytest.raises(CallerError):
            transactions.execute(work)

        assert store.find("m1") is None
        assert claim_all(store) == []
        store.store([a_message("m1")])

    def test_a_joined_transaction_that_failed_cannot_commit(self, store: IOutboxStore) -> None:
        transactions = self.transactions(store)

        def inner() -> None:
            raise CallerError

        def outer() -> None:
            store.store([a_message("m1")])
            with pytest.raises(CallerError):
                transactions.execute(inner)

        with pytest.raises(Exception, match="rolled back"):
            transactions.execute(outer)

        assert store.find("m1") is None

    def test_row_without_a_reservation_is_unclaimed_and_due(self, store: IOutboxStore) -> None:
        (stored,) = store.store([a_message("m1")])

        assert stored.claim is None
        assert [claim.id for claim in claim_all(store)] == [stored.id]

    def test_reserved_row_is_claimed_on_insert(self, store: IOutboxStore) -> None:
        self._needs_reservations()
        reservation = a_reservation()
        before = time.monotonic()

        first, second = store.store([a_message("m1"), a_message("m2")], reservation=reservation)

        assert first.claim is not None
        assert second.claim is not None
        assert (first.claim.id, first.claim.claim_token) == (first.id, reservation.claim_token)
        assert before + 60 <= first.claim.deadline <= time.monotonic() + 60
        assert (first.claim.attempts, first.claim.taken_over) == (0, False)
        assert claim_all(store) == []
        assert store.claim([first.id, second.id], lease=A_MINUTE) == []
        assert store.mark_sent(delivered(first.claim, second.claim)) == 2

    def test_row_without_a_version_is_not_claimed_on_insert(self, store: IOutboxStore) -> None:
        (stored,) = store.store([a_message(version=None)], reservation=a_reservation())

        assert stored.claim is None

    def test_row_with_an_unsent_predecessor_is_not_claimed_on_insert(
        self, store: IOutboxStore
    ) -> None:
        self._needs_reservations()
        (first,) = store.store([a_message("m1", version=1)], reservation=a_reservation())
        (second, other) = store.store(
            [a_message("m2", version=2), a_message("m3", of="2")], reservation=a_reservation()
        )

        assert first.claim is not None
        assert second.claim is None
        assert other.claim is not None
        store.mark_sent(delivered(first.claim))
        assert [claim.id for claim in store.claim([second.id], lease=A_MINUTE)] == [second.id]

    def test_row_with_a_sent_predecessor_is_claimed_on_insert(self, store: IOutboxStore) -> None:
        self._needs_reservations()
        (first,) = store.store([a_message("m1")], reservation=a_reservation())
        assert first.claim is not None
        store.mark_sent(delivered(first.claim))

        (second,) = store.store([a_message("m2", version=2)], reservation=a_reservation())

        assert second.claim is not None

    def test_reservation_covers_several_calls_in_one_transaction(self, store: IOutboxStore) -> None:
        self._needs_reservations()
        reservation = a_reservation()

        def work() -> list[bool]:
            return [
                stored.claim is not None
                for name in ("m1", "m2")
                for stored in store.store([a_message(name)], reservation=reservation)
            ]

        assert self.transactions(store).execute(work) == [True, True]

    def test_unclaimed_row_prevents_claim_on_insert_for_successors_in_the_same_call(
        self, store: IOutboxStore
    ) -> None:
        stored = store.store(
            [a_message("m1", version=None), a_message("m2", version=2)],
            reservation=a_reservation(),
        )

        assert [row.claim for row in stored] == [None, None]

    def test_reserved_row_can_be_taken_over_after_its_grace_period(
        self, store: IOutboxStore
    ) -> None:
        self._needs_reservations()
        (stored,) = store.store([a_message("m1")], reservation=a_reservation())
        assert stored.claim is not None
        self.pass_time(store, A_MINUTE)

        (taken,) = claim_all(store)

        assert (taken.id, taken.attempts, taken.taken_over) == (stored.id, 1, True)
        assert store.mark_sent(delivered(stored.claim)) == 0

    def _needs_reservations(self) -> None:
        if not self.reserves:
            pytest.skip("this store does not claim rows on insert")


class SettlingContract(OutboxStoreBinding):
    """Tests recording results, including fencing: only the current claim can update a row."""

    def test_mark_sent_records_the_status_receipt_and_time(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])

        assert store.mark_sent(delivered(*claim_all(store), receipt="at 42")) == 1

        entry = row(store, "m1")
        assert (entry.status, entry.receipt) == (OutboxStatus.SENT, "at 42")
        assert entry.sent_at is not None
        assert entry.sent_at.utcoffset() == dt.timedelta()
        assert entry.sent_at >= entry.created_at
        self.pass_time(store, A_MINUTE)
        assert claim_all(store) == []

    def test_mark_sent_is_idempotent(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])
        (claimed,) = claim_all(store)
        store.mark_sent(delivered(claimed, receipt="first"))
        before = row(store, "m1")

        assert store.mark_sent(delivered(claimed, receipt="second")) == 1

        assert row(store, "m1") == before

    @every_verb
    def test_stale_claim_cannot_update_the_row(self, store: IOutboxStore, verb: Verb) -> None:
        store.store([a_message("m1")])
        (stale,) = claim_all(store)
        self.pass_time(store, A_MINUTE)
        (claimed,) = claim_all(store)
        before = row(store, "m1")

        assert verb(store, stale) == 0

        assert row(store, "m1") == before
        assert store.mark_sent(delivered(claimed)) == 1

    @every_verb
    def test_released_claim_cannot_update_the_row(self, store: IOutboxStore, verb: Verb) -> None:
        store.store([a_message("m1")])
        (claimed,) = claim_all(store)
        store.release([claimed])
        before = row(store, "m1")

        assert verb(store, claimed) == 0

        assert row(store, "m1") == before

    @every_verb
    def test_a_sent_message_stays_sent(self, store: IOutboxStore, verb: Verb) -> None:
        store.store([a_message("m1")])
        (claimed,) = claim_all(store)
        store.mark_sent(delivered(claimed))
        before = row(store, "m1")

        verb(store, claimed)

        assert row(store, "m1") == before

    @every_verb
    def test_a_skipped_message_stays_skipped(self, store: IOutboxStore, verb: Verb) -> None:
        store.store([a_message("m1")])
        (claimed,) = claim_all(store)
        store.mark_failed(failed(claimed))
        store.skip(["m1"], by="me", reason="obsolete")
        before = row(store, "m1")

        assert verb(store, claimed) == 0

        assert row(store, "m1") == before

    @every_verb
    def test_expired_claim_can_update_the_row_until_it_is_taken_over(
        self, store: IOutboxStore, verb: Verb
    ) -> None:
        store.store([a_message("m1")])
        (claimed,) = claim_all(store)
        self.pass_time(store, A_MINUTE)

        assert verb(store, claimed) == 1

    @every_verb
    def test_lost_claim_does_not_prevent_other_updates_in_the_batch(
        self, store: IOutboxStore, verb: Verb
    ) -> None:
        store.store([a_message("m1", of="1"), a_message("m2", of="2")])
        lost, kept = claim_all(store)
        store.release([lost])

        if verb is _VERBS["mark_sent"]:
            assert store.mark_sent(delivered(lost, kept)) == 1
        elif verb is _VERBS["release"]:
            assert store.release([lost, kept]) == 1
        elif verb is _VERBS["retry_later"]:
            assert store.retry_later(failed(lost, kept)) == 1
        else:
            assert store.mark_failed(failed(lost, kept)) == 1
        assert row(store, "m1").failures == 0

    def test_recording_no_results_updates_no_rows(self, store: IOutboxStore) -> None:
        assert store.mark_sent([]) == 0
        assert store.release([]) == 0
        assert store.retry_later([]) == 0
        assert store.mark_failed([]) == 0

    def test_mark_sent_accepts_messages_of_several_claims(self, store: IOutboxStore) -> None:
        stored = store.store([a_message(of=str(number)) for number in range(5)])
        claimed = [
            claim for message in stored for claim in store.claim([message.id], lease=A_MINUTE)
        ]

        assert store.mark_sent(delivered(*claimed)) == 5

    def test_released_message_is_due_immediately_and_uses_no_attempt(
        self, store: IOutboxStore
    ) -> None:
        store.store([a_message("m1")])

        assert store.release(claim_all(store)) == 1

        entry = row(store, "m1")
        assert (entry.status, entry.attempts, entry.failures) == (OutboxStatus.PENDING, 0, 0)
        assert message_ids(claim_all(store)) == ["m1"]

    @pytest.mark.parametrize("counted", [True, False])
    def test_failed_message_is_due_after_its_backoff(
        self, store: IOutboxStore, *, counted: bool
    ) -> None:
        store.store([a_message("m1")])
        failure = failed(
            *claim_all(store), error="no route", counted=counted, retry_in=30 * A_MINUTE
        )

        assert store.retry_later(failure) == 1

        entry = row(store, "m1")
        assert (entry.status, entry.last_error) == (OutboxStatus.PENDING, "no route")
        assert (entry.attempts, entry.failures) == (int(counted), 1)
        self.pass_time(store, 29.5 * A_MINUTE)
        assert claim_all(store) == []
        self.pass_time(store, 0.5 * A_MINUTE)
        (claimed,) = claim_all(store)
        assert (claimed.attempts, claimed.failures) == (int(counted), 1)
        assert not claimed.taken_over

    def test_a_dead_letter_keeps_its_error_and_is_not_claimed(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])

        assert store.mark_failed(failed(*claim_all(store), error="too large")) == 1

        entry = row(store, "m1")
        assert (entry.status, entry.last_error) == (OutboxStatus.FAILED, "too large")
        assert (entry.attempts, entry.failures) == (1, 1)
        self.pass_time(store, dt.timedelta(days=1))
        assert claim_all(store) == []

    def test_a_dead_letter_blocks_its_own_aggregate_only(self, store: IOutboxStore) -> None:
        first, second, _ = store.store([a_message("m1"), a_message("m2"), a_message("m3", of="2")])
        store.mark_failed(failed(*store.claim([first.id], lease=A_MINUTE)))

        assert message_ids(claim_all(store)) == ["m3"]
        self.pass_time(store, dt.timedelta(days=1))
        assert message_ids(claim_all(store)) == ["m3"]
        assert store.claim([second.id], lease=A_MINUTE) == []

    @pytest.mark.parametrize(
        "error",
        ["x" * 1_000_000, "a\0b\ud800c", "😀" * 300_000, "\0" * 10_000],
        ids=["long", "surrogate", "emoji", "nul"],
    )
    def test_failure_is_recorded_with_any_error_text(self, store: IOutboxStore, error: str) -> None:
        store.store([a_message("m1", of="1"), a_message("m2", of="2")])
        later, dead = claim_all(store)

        assert store.retry_later(failed(later, error=error)) == 1
        assert store.mark_failed(failed(dead, error=error)) == 1

        for name in ("m1", "m2"):
            text = row(store, name).last_error
            assert text is not None
            assert text[0] == error[0] or error[0] == "\0"

    def test_mark_sent_accepts_any_receipt_text(self, store: IOutboxStore) -> None:
        store.store([a_message("m1")])

        assert store.mark_sent(delivered(*claim_all(store), receipt="r\0\ud800" + "x" * 9999)) == 1

        receipt = row(store, "m1").receipt
        assert receipt is not None
        assert receipt.startswith("r")
        assert len(receipt) <= 500
