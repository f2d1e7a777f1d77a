"""Compare the messages that reached the broker with the committed events."""

from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.acceptance.faults.broker.journal import Copy, copies
from tests.acceptance.faults.diary import Note
from tests.acceptance.faults.stage import Stage
from tests.acceptance.tally import tally


@attrs.frozen(kw_only=True)
class Verdict:
    """The figures of one run.

    Attributes:
        events: Committed events.
        lost: Committed, but never received by the broker.
        phantoms: Received but never committed, or stored without their change.
        overtaken: First deliveries that came after a later event of their aggregate.
        duplicates: Repeated deliveries.
        outside_window: Duplicates that at-least-once delivery does not excuse.
        errors: Errors that processes logged.
    """

    events: int
    lost: int
    phantoms: int
    overtaken: int
    duplicates: int
    outside_window: int
    errors: int

    @property
    def is_bad(self) -> bool:
        """Whether a guarantee is violated."""
        return bool(self.lost or self.phantoms or self.overtaken or self.outside_window)


def judge(stage: Stage, journal: Path, *, killed: Sequence[int] = ()) -> Verdict:
    """Judge a run that has ended.

    Args:
        stage: Its tables must still be there.
        journal: Of its topic.
        killed: Process ids that got a SIGKILL or a SIGSTOP.
    """
    arrived = copies(journal)
    notes = stage.diary.read()
    seen = tally(arrived)
    committed, unpaired = _committed(stage)
    ids = {arrival.event_id for arrival in arrived}
    return Verdict(
        events=len(committed),
        lost=len(committed - ids),
        phantoms=len(ids - committed) + unpaired,
        overtaken=seen.overtaken,
        duplicates=seen.duplicates,
        outside_window=len(unexcused(arrived, notes, killed)),
        errors=sum(1 for note in notes if note.what == "error"),
    )


def unexcused(arrived: Sequence[Copy], notes: Sequence[Note], killed: Sequence[int]) -> list[Copy]:
    """Return the duplicates that are not excused.

    A duplicate is excused if the sender of the previous delivery did not learn its outcome; each
    unknown outcome excuses one. It is also excused if one of the two senders had lost its lease: it
    was killed, suspended or had a result rejected, and its claim had expired by then.
    """
    unknown: dict[tuple[int, str], list[float]] = defaultdict(list)
    for note in notes:
        for event_id in _about(note, "unconfirmed"):
            unknown[note.process, event_id].append(note.at)
    late = {note.process for note in notes if note.what == "lost_lease"} | set(killed)
    claims: dict[tuple[int, str], list[Note]] = defaultdict(list)
    for note in notes:
        for event_id in _about(note, "claimed"):
            claims[note.process, event_id].append(note)

    def was_late(sent: Copy, now: float) -> bool:
        held = claims[sent.sender, sent.event_id]
        until = [claim.until for claim in held if claim.at <= sent.at]
        return sent.sender in late and bool(until) and until[-1] <= now

    def is_unknown(sent: Copy, now: float) -> bool:
        # A delivery can arrive after its sender timed out, so they are counted, not paired.
        sender = (sent.sender, sent.event_id)
        return sum(at <= now for at in unknown[sender]) >= copies_of[sender]

    before: dict[str, Copy] = {}
    copies_of: Counter[tuple[int, str]] = Counter()
    found = []
    for copy in arrived:
        first = before.get(copy.event_id)
        if first is not None and not (
            is_unknown(first, copy.at) or any(was_late(send, copy.at) for send in (first, copy))
        ):
            found.append(copy)
        before[copy.event_id] = copy
        copies_of[copy.sender, copy.event_id] += 1
    return found


def _about(note: Note, what: str) -> Sequence[str]:
    return note.event_ids if note.what == what else ()


def _committed(stage: Stage) -> tuple[set[str], int]:
    """Return the outbox's events, and by how many they differ from the accounts' counts."""
    accounts, outbox = stage.tables()
    stored_of: dict[str, set[str]] = defaultdict(set)
    with stage.judges_engine().connect() as connection:
        for aggregate_id, message_id in connection.execute(
            sa.select(outbox.c.aggregate_id, outbox.c.message_id)
        ):
            stored_of[aggregate_id].add(message_id)
        query = sa.select(accounts.c.id, accounts.c.moves)
        moves = {row.id: row.moves for row in connection.execute(query)}
    unpaired = sum(abs(moves.get(account, 0) - len(ids)) for account, ids in stored_of.items())
    unpaired += sum(count for account, count in moves.items() if account not in stored_of)
    return {event_id for ids in stored_of.values() for event_id in ids}, unpaired
