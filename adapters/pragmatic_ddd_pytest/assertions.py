"""Comparison of events by their content, with a diff."""

import difflib
import pprint
from collections.abc import Collection, Iterable
from typing import Any

import attrs

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.domain import AggregateRoot, DomainEvent, Job
from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.domain.scheduling import TimerRequest

_IGNORED = frozenset({"event_id", "occurred_at", "aggregate_version", "event_index"})


def assert_events(
    actual: AggregateRoot | Iterable[DomainEvent], expected: Iterable[DomainEvent]
) -> None:
    """Assert that events have the expected classes, fields and order.

    ``event_id``, ``occurred_at``, ``aggregate_version`` and ``event_index`` are ignored. So are
    ``operation_code`` and the key of a job, unless the expected event has one.

    Args:
        actual: Events, or an aggregate whose unstored events are compared. They stay on the
            aggregate; the factory of a deferred event is called one more time, so set any generated
            id first.
        expected: The expected events.

    Raises:
        AssertionError: The events differ. The message shows a diff.
        TypeError: An argument is not a collection of events.
    """
    __tracebackhide__ = True
    is_aggregate = isinstance(actual, AggregateRoot)
    if isinstance(actual, AggregateRoot):
        items = [
            item for item in actual.triggered_events.mark() if not isinstance(item, TimerRequest)
        ]
        actual = [item if isinstance(item, DomainEvent) else item() for item in items]
    found, wanted = _events("actual", actual), _events("expected", expected)
    ignored = dict(enumerate(map(_ignored_fields, wanted)))
    unexpected = _IGNORED | {"operation_code"}
    left, right = (
        [_Content.of(event, ignored.get(index, unexpected)) for index, event in enumerate(events)]
        for events in (wanted, found)
    )
    if left == right:
        return
    lines = [f"events differ (- expected {len(wanted)}, + actual {len(found)}):"]
    lines += _diff(left, right)
    if is_aggregate and not found:
        lines.append("A commit removes an aggregate's events: check outbox.committed() after one.")
    raise AssertionError("\n".join(lines))


@attrs.frozen
class _Content:
    """The class and the compared fields of an event."""

    kind: type
    keys: dict[str, object]
    values: dict[str, object] = attrs.field(eq=False)

    @classmethod
    def of(cls, event: DomainEvent, ignored: Collection[str]) -> _Content:
        kind: Any = type(event)
        fields = [field for field in attrs.fields(kind) if field.eq and field.name not in ignored]
        values = {field.name: getattr(event, field.name) for field in fields}
        keys = values | {
            field.name: field.eq_key(values[field.name]) for field in fields if field.eq_key
        }
        return cls(kind, keys, values)

    def lines(self) -> list[str]:
        lines = [f"{self.kind.__name__}("]
        for name, value in self.values.items():
            text = f"    {name}={pprint.pformat(value)},"
            lines += text.replace("\n", "\n" + " " * len(f"    {name}=")).splitlines()
        return [*lines, ")"]


def _ignored_fields(expected: DomainEvent) -> frozenset[str]:
    ignored = _IGNORED
    if expected.operation_code is None:
        ignored |= {"operation_code"}
    if isinstance(expected, Job) and expected.aggregate_id == default_job_key(expected.event_id):
        ignored |= {"aggregate_id"}
    return ignored


def _events(name: str, given: object) -> list[DomainEvent]:
    is_collection = isinstance(given, Iterable) and not isinstance(given, str)
    events: list[Any] = list(given) if is_collection else [given]  # type: ignore[call-overload]
    if wrong := [
        event for event in events if not is_collection or not isinstance(event, DomainEvent)
    ]:
        raise TypeError(
            f"{name} must be a list of events, such as [OrderPaid(aggregate_id=...)], got "
            f"{'the item ' if is_collection else ''}{safe_repr(wrong[0])}"
        )
    return events


def _diff(expected: list[_Content], actual: list[_Content]) -> list[str]:
    left, right = (
        [line for event in side for line in event.lines()] for side in (expected, actual)
    )
    lines = []
    matcher = difflib.SequenceMatcher(None, left, right, autojunk=False)
    for tag, start, end, other_start, other_end in matcher.get_opcodes():
        if tag == "equal":
            lines += [f"  {line}" for line in left[start:end]]
        else:
            lines += [f"- {line}" for line in left[start:end]]
            lines += [f"+ {line}" for line in right[other_start:other_end]]
    if left == right:
        lines.append("They look the same, but a class or a value does not compare equal.")
    return lines
