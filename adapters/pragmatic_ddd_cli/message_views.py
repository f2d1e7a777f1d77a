"""Jobs and events as JSON values and as text. The outcome comes before the state of any row."""

import json
from collections.abc import Mapping, Sequence

import attrs

from pragmatic_ddd.ports import OutboxEntry
from pragmatic_ddd.ports.deliveries import DeliveryStatus
from pragmatic_ddd_cli.terminal import print_fields, print_line, print_table
from pragmatic_ddd_cli.views import aggregate_name, shortened
from pragmatic_ddd_sqlalchemy.operations import (
    DeliveryDetail,
    DeliveryEntry,
    JobView,
    MessageDetail,
    Outcome,
)
from pragmatic_ddd_sqlalchemy.operations.nearby_messages import PartialMessageDetail

Entry = OutboxEntry | DeliveryEntry

_MAX_NAMES = 3
_UNREADABLE = "(not readable)"
_NOT_KEPT = "(not kept after handling)"


def job_json(view: JobView) -> dict[str, object]:
    """Return a job or event without the state of its rows."""
    without_traceback = attrs.filters.exclude("traceback")
    return {
        "message_id": view.message_id,
        "event_type": view.event_type,
        "aggregate_type": view.aggregate_type,
        "aggregate_id": view.aggregate_id,
        "created_at": view.created_at,
        "outcome": view.outcome,
        "error": view.error,
        "fields": view.fields,
        "subscribers": [
            attrs.asdict(state, filter=without_traceback) for state in view.subscribers
        ],
    }


def entry_json(entry: Entry, views: Mapping[str, JobView]) -> dict[str, object]:
    """Return a row without its payload and headers. Its keys take precedence over the view's."""
    view = views.get(entry.message.message_id)
    purged: dict[str, object] = {"outcome": None, "fields": None, "subscribers": []}
    row = _row_json(entry)
    added = purged if view is None else job_json(view)
    return row | {name: value for name, value in added.items() if name not in row}


def detail_json(
    view: JobView, detail: MessageDetail | DeliveryDetail | None, views: Mapping[str, JobView]
) -> dict[str, object]:
    """Return the result of ``show``. The payload stays text, so that numbers keep their digits."""
    subscribers = {"subscribers": [attrs.asdict(state) for state in view.subscribers]}
    if detail is None:
        return job_json(view) | subscribers
    message = detail.entry.message
    delivery: dict[str, object] = {}
    if isinstance(detail, DeliveryDetail):
        delivery = {"traceback": detail.entry.traceback, "waits_for": list(detail.waits_for)}
    return entry_json(detail.entry, {view.message_id: view}) | {
        **subscribers,
        "headers": dict(message.headers),
        "payload": message.payload.decode(),
        **delivery,
        "timeline": [entry_json(entry, views) for entry in detail.timeline],
        **({"timeline_is_partial": True} if isinstance(detail, PartialMessageDetail) else {}),
    }


def print_jobs(
    views: Sequence[JobView],
    entries: Sequence[Entry | None] = (),
    columns: Mapping[str, Sequence[object]] | None = None,
) -> None:
    """Print one line per view. ``entries`` add the status of each, and ``columns`` other values."""
    added = dict(columns or {})
    if entries:
        added["STATUS"] = [None if entry is None else _status_of(entry) for entry in entries]
    headers = ["MESSAGE", "OUTCOME", "TYPE", "AGGREGATE", "FIELDS", "STORED"]
    rows = [
        [
            view.message_id,
            _outcome_of(view),
            view.event_type,
            view.key if view.is_job else aggregate_name(view.aggregate_type, view.aggregate_id),
            view.summary or None,
            view.created_at,
            *(values[index] for values in added.values()),
            shortened(view.error),
        ]
        for index, view in enumerate(views)
    ]
    print_table([*headers, *added, "ERROR"], rows)


def print_entries(entries: Sequence[Entry], views: Mapping[str, JobView]) -> None:
    """Print one line per row, except for those that were purged after they were read."""
    kept = [entry for entry in entries if entry.message.message_id in views]
    print_jobs([views[entry.message.message_id] for entry in kept], kept)


def print_job(view: JobView, *, is_in_outbox: bool) -> None:
    """Print the outcome, the user's fields, and each subscriber's state with its traceback."""
    no_fields = _NOT_KEPT if view.outcome is Outcome.DONE and not is_in_outbox else _UNREADABLE
    summary: dict[str, object] = {
        "job" if view.is_job else "event": f"{view.event_type} {view.message_id}",
        "outcome": _outcome_of(view),
        "fields": no_fields if view.fields is None else view.summary or None,
    }
    if view.key is not None:
        summary["key" if view.is_job else "aggregate"] = view.key
    if view.error and all(state.error != view.error for state in view.subscribers):
        summary["error"] = view.error
    print_fields(summary)
    if view.subscribers:
        print_line()
        _print_subscribers(view)
    for state in view.subscribers:
        if state.traceback:
            print_line()
            print_line(f"Errors of subscriber {state.subscriber}:")
            for line in state.traceback.rstrip().split("\n"):
                print_line(f"  {line}")


def print_all_fields(view: JobView) -> None:
    """Print the fields in full, for a job or event whose row is not shown."""
    if view.fields:
        print_line()
        print_fields({"all fields": json.dumps(view.fields, ensure_ascii=False)})


def print_detail(detail: MessageDetail | DeliveryDetail, views: Mapping[str, JobView]) -> None:
    """Print a row and, if other rows have its key, its aggregate's timeline."""
    message = detail.entry.message
    headers = {f"header {name}": value for name, value in message.headers.items()}
    headers = headers or {"headers": "-"}
    fields = _row_json(detail.entry)
    if isinstance(detail, DeliveryDetail) and detail.waits_for:
        fields["waits_for"] = ", ".join(detail.waits_for)
    print_line()
    print_line(
        "In the outbox:" if isinstance(detail, MessageDetail) else "In the subscriber's queue:"
    )
    is_done = detail.entry.status == DeliveryStatus.DONE
    print_fields(fields | headers | {"payload": _NOT_KEPT if is_done else message.payload.decode()})
    if len(detail.timeline) > 1:
        print_line()
        print_line(f"Timeline of {message.aggregate_type} {message.aggregate_id}:")
        print_entries(detail.timeline, views)


def _print_subscribers(view: JobView) -> None:
    has_groups = len({state.group for state in view.subscribers}) > 1
    rows = [
        [
            *([state.group] if has_groups else []),
            state.subscriber,
            state.outcome,
            state.at,
            state.attempts,
            "; ".join(filter(None, [state.reason, state.error])) or None,
        ]
        for state in view.subscribers
    ]
    headers = ["SUBSCRIBER", "OUTCOME", "AT", "FAILED ATTEMPTS", "DETAIL"]
    print_table([*(["GROUP"] if has_groups else []), *headers], rows)


def _outcome_of(view: JobView) -> str:
    """Name the subscribers that have the outcome, if others have a different one."""
    names = [state.subscriber for state in view.subscribers if state.outcome is view.outcome]
    if not names and view.subscribers:
        return f"{view.outcome} (outbox)"
    if len(names) == len(view.subscribers):
        return view.outcome
    more = ["…"] if len(names) > _MAX_NAMES else []
    return f"{view.outcome} ({', '.join([*names[:_MAX_NAMES], *more])})"


def _status_of(entry: Entry) -> str:
    is_unconfirmed = isinstance(entry, OutboxEntry) and entry.is_unconfirmed
    return "UNCONFIRMED" if is_unconfirmed else entry.status


def _row_json(entry: Entry) -> dict[str, object]:
    message = entry.message
    state: dict[str, object]
    result: dict[str, object]
    if isinstance(entry, OutboxEntry):
        state = {"unconfirmed": entry.is_unconfirmed}
        result = {"sent_at": entry.sent_at, "receipt": entry.receipt}
    else:
        state = {"topic": entry.topic}
        result = {"status_at": entry.status_at}
    return {
        "id": entry.id,
        "message_id": message.message_id,
        "status": entry.status,
        **state,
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
        **result,
        "error": entry.last_error,
    }
