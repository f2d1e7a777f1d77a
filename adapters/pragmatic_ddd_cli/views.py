"""Results as JSON values and as text."""

import datetime as dt
from collections.abc import Sequence

import attrs

from pragmatic_ddd.ports import ConsumerDeadLetter, OutboxEntry
from pragmatic_ddd_app.display import without_preamble
from pragmatic_ddd_cli.terminal import print_fields, print_line, print_table
from pragmatic_ddd_sqlalchemy.operations import MessageDetail, StatusReport

_MAX_ERROR_LENGTH = 200


def status_json(report: StatusReport) -> dict[str, object]:
    """Return the result of ``status``."""
    return {
        "pending": report.pending,
        "processing": report.processing,
        "failed": report.failed,
        "oldest_unsent_seconds": round(report.oldest_unsent_age.total_seconds(), 3),
        "unconfirmed": report.unconfirmed,
        "oldest_unconfirmed_seconds": round(report.oldest_unconfirmed_age.total_seconds(), 3),
        "sent_per_second": round(report.sent_per_second, 3),
        "blocked_aggregates": report.blocked_aggregates,
        "blocked": [attrs.asdict(one) for one in report.blocked],
    }


def print_status(report: StatusReport) -> None:
    """Print the backlog and the blocked aggregates."""
    age = dt.timedelta(seconds=round(report.oldest_unsent_age.total_seconds()))
    lag = dt.timedelta(seconds=round(report.oldest_unconfirmed_age.total_seconds()))
    cdc = {"unconfirmed": report.unconfirmed, "oldest unconfirmed": lag}
    print_fields(
        {
            "pending": report.pending,
            "processing": report.processing,
            "failed": report.failed,
            "oldest unsent": age if report.pending or report.processing else None,
            **(cdc if report.unconfirmed else {}),
            "sent per second": f"{report.sent_per_second:.2f}",
            "blocked aggregates": report.blocked_aggregates,
        }
    )
    if report.blocked:
        print_line()
        print_table(
            ["AGGREGATE", "WAITING", "BLOCKED BY", "STATUS", "ATTEMPTS", "ERROR"],
            [
                [
                    f"{one.aggregate_type} {one.aggregate_id}",
                    one.waiting,
                    one.message_id,
                    one.status,
                    one.attempts,
                    _shortened(one.error),
                ]
                for one in report.blocked
            ],
        )


def entry_json(entry: OutboxEntry) -> dict[str, object]:
    """Return a message without its payload and headers."""
    message = entry.message
    return {
        "id": entry.id,
        "message_id": message.message_id,
        "status": entry.status,
        "unconfirmed": entry.is_unconfirmed,
        "event_type": message.event_type,
        "event_version": message.event_version,
        "aggregate_type": message.aggregate_type,
        "aggregate_id": message.aggregate_id,
        "aggregate_version": message.aggregate_version,
        "event_index": message.event_index,
        "attempts": entry.attempts,
        "failures": entry.failures,
        "created_at": entry.created_at,
        "due_at": entry.due_at,
        "sent_at": entry.sent_at,
        "receipt": entry.receipt,
        "error": entry.last_error,
    }


def print_entries(entries: Sequence[OutboxEntry]) -> None:
    """Print one line per message."""
    print_table(
        ["MESSAGE", "STATUS", "TYPE", "AGGREGATE", "STORED", "ATTEMPTS", "ERROR"],
        [
            [
                one.message.message_id,
                "UNCONFIRMED" if one.is_unconfirmed else one.status,
                one.message.event_type,
                f"{one.message.aggregate_type} {one.message.aggregate_id}",
                one.created_at,
                one.attempts,
                _shortened(one.last_error),
            ]
            for one in entries
        ],
    )


def detail_json(detail: MessageDetail) -> dict[str, object]:
    """Return the result of ``show``. The payload stays text, so that numbers keep their digits."""
    message = detail.entry.message
    return entry_json(detail.entry) | {
        "headers": dict(message.headers),
        "payload": message.payload.decode(),
        "timeline": [entry_json(one) for one in detail.timeline],
    }


def print_detail(detail: MessageDetail) -> None:
    """Print a message and its aggregate's timeline."""
    message = detail.entry.message
    headers = {f"header {name}": value for name, value in message.headers.items()}
    headers = headers or {"headers": "-"}
    print_fields(entry_json(detail.entry) | headers | {"payload": message.payload.decode()})
    print_line()
    print_line(f"Timeline of {message.aggregate_type} {message.aggregate_id}:")
    print_entries(detail.timeline)


def letter_json(letter: ConsumerDeadLetter) -> dict[str, object]:
    """Return a consumer's dead letter without its payload and headers."""
    return attrs.asdict(letter, filter=attrs.filters.exclude("headers", "payload"))


def letter_detail_json(letter: ConsumerDeadLetter) -> dict[str, object]:
    """Return a consumer's dead letter. Invalid UTF-8 in its payload is escaped."""
    payload = letter.payload.decode(errors="backslashreplace")
    return letter_json(letter) | {"headers": dict(letter.headers), "payload": payload}


def print_letters(letters: Sequence[ConsumerDeadLetter]) -> None:
    """Print one line per dead letter."""
    print_table(
        ["ID", "TYPE", "AGGREGATE", "FAILED", "ATTEMPTS", "ERROR"],
        [
            [
                one.id,
                one.event_type or None,
                f"{one.aggregate_type} {one.aggregate_id}".strip() or None,
                one.failed_at,
                one.attempts,
                _shortened(one.error or None),
            ]
            for one in letters
        ],
    )


def print_letter(letter: ConsumerDeadLetter) -> None:
    """Print a dead letter with its headers and payload."""
    headers = {f"header {name}": value for name, value in letter.headers.items()}
    print_fields(letter_json(letter) | headers | {"payload": letter_detail_json(letter)["payload"]})


def _shortened(error: str | None) -> str | None:
    error = error and without_preamble(error)
    if error is None or len(error) <= _MAX_ERROR_LENGTH:
        return error
    half = _MAX_ERROR_LENGTH // 2  # the cause is often at the end
    return f"{error[:half]}…{error[-half:]}"
