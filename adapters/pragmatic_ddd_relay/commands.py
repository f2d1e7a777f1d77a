"""The operator commands: ``backlog``, ``failed``, ``replay`` and ``skip``."""

from collections.abc import Callable, Sequence

import attrs

from pragmatic_ddd._plain_text import escape_controls
from pragmatic_ddd.application.logs.log_lines import one_line
from pragmatic_ddd.ports import IOutboxOperations, OutboxEntry, OutboxStatus


@attrs.frozen(kw_only=True)
class CommandOutput:
    """The output of a command.

    Attributes:
        lines: The result, for standard output. Scripts may parse it.
        remarks: Notes for the operator, for standard error.
        is_complete: Whether the command did everything that was requested.
    """

    lines: Sequence[str]
    remarks: Sequence[str] = ()
    is_complete: bool = True


def backlog(outbox: IOutboxOperations) -> CommandOutput:
    """Count unsent messages, with one name and value per line.

    Raises:
        OutboxStoreError: Nothing was changed.
    """
    waiting = outbox.backlog()
    lines = [
        f"pending {waiting.pending}",
        f"processing {waiting.processing}",
        f"failed {waiting.failed}",
        f"oldest_unsent_age_seconds {waiting.oldest_unsent_age.total_seconds():.1f}",
    ]
    if waiting.unconfirmed:
        lines += [
            f"unconfirmed {waiting.unconfirmed}",
            f"oldest_unconfirmed_age_seconds {waiting.oldest_unconfirmed_age.total_seconds():.1f}",
        ]
    return CommandOutput(lines=lines)


def failed(outbox: IOutboxOperations, *, limit: int, after_id: int) -> CommandOutput:
    """List dead letters in row order, one per line, with tab-separated columns.

    Raises:
        OutboxStoreError: Nothing was changed.
    """
    entries = outbox.list_failed(limit=limit, after_id=after_id)
    remarks = []
    if not entries:
        remarks = ["no dead letters" if after_id == 0 else f"no dead letters after id {after_id}"]
    elif len(entries) == limit:
        remarks = [f"there may be more: --after-id {entries[-1].id}"]
    return CommandOutput(lines=[_columns(entry) for entry in entries], remarks=remarks)


def replay(
    outbox: IOutboxOperations, message_ids: Sequence[str], *, out_of_order: bool
) -> CommandOutput:
    """Requeue dead letters.

    Raises:
        OutboxStoreError: Nothing was changed.
    """
    states = {OutboxStatus.FAILED, *([OutboxStatus.SKIPPED] if out_of_order else [])}
    return _change(
        outbox,
        message_ids,
        states,
        lambda ids: outbox.replay(ids, out_of_order=out_of_order),
        "replayed {}; a relay will send them on its next poll",
    )


def skip(
    outbox: IOutboxOperations, message_ids: Sequence[str], *, by: str, reason: str
) -> CommandOutput:
    """Mark dead letters SKIPPED, which unblocks their aggregates.

    Raises:
        OutboxStoreError: Nothing was changed.
    """
    return _change(
        outbox,
        message_ids,
        {OutboxStatus.FAILED},
        lambda ids: outbox.skip(ids, by=by, reason=reason),
        "skipped {}; a relay will send the unblocked messages on its next poll",
    )


def _change(
    outbox: IOutboxOperations,
    message_ids: Sequence[str],
    states: set[OutboxStatus],
    change: Callable[[Sequence[str]], int],
    template: str,
) -> CommandOutput:
    ids = list(dict.fromkeys(message_ids))
    before = {message_id: outbox.find(message_id) for message_id in ids}
    changed = change(ids)
    return CommandOutput(
        lines=[template.format(f"{changed} of {len(ids)}")],
        remarks=[
            f"{escape_controls(message_id)}: ignored, {_state(entry)}"
            for message_id, entry in before.items()
            if entry is None or entry.status not in states
        ],
        is_complete=changed == len(ids),
    )


def _state(entry: OutboxEntry | None) -> str:
    if entry is None:
        return "not found in the outbox"
    hint = "; only replay --out-of-order resends it" if entry.status is OutboxStatus.SKIPPED else ""
    return f"its status is {entry.status}{hint}"


def _columns(entry: OutboxEntry) -> str:
    message = entry.message
    columns = [
        message.message_id,
        message.aggregate_type,
        message.aggregate_id,
        message.event_type,
        str(entry.attempts),
        entry.created_at.isoformat(timespec="seconds"),
        one_line(entry.last_error or ""),
    ]
    return "\t".join(map(escape_controls, columns))
