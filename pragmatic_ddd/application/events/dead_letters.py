"""Reading a consumer's dead letter and addressing its redrive, for every broker."""

import contextlib
import datetime as dt
import itertools
import pickle
import tempfile
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import IO

import attrs

from pragmatic_ddd.application.events import wire_format as wire
from pragmatic_ddd.errors import ConfigurationError, EventDeserializationError
from pragmatic_ddd.ports.dead_letters import ConsumerDeadLetter
from pragmatic_ddd.ports.foreign_message import ForeignMessage

type StoredLetter[SourceT] = tuple[ConsumerDeadLetter, SourceT]
"""A dead letter, and whatever its adapter needs to copy or remove it, apart from its body."""

_FOREIGN = "dead_letter_foreign_"  # the prefix of the headers that describe a foreign message
_FOREIGN_HEADER = _FOREIGN + "header_"
_MAX_DETAIL_LENGTH = 255

_BATCH_SIZE = 100
_BATCH_BYTES = 1024 * 1024


def required_group(group: str | None, config_prefix: str) -> str:
    """Return the consumer group, or raise ``ConfigurationError`` if there is none."""
    if group is None:
        raise ConfigurationError([f"{config_prefix}.consumer-group: required for dead letters"])
    return group


def foreign_details(message: ForeignMessage, error: BaseException) -> dict[str, str]:
    """Return the headers with which the dead letter of a foreign message can be redriven."""
    event_type = str(getattr(error, "event_type", ""))
    details = {"topic": message.topic, "id": message.id, "key": message.key, "type": event_type}
    return {_FOREIGN + name: text[:_MAX_DETAIL_LENGTH] for name, text in details.items()}


def is_foreign(letter: ConsumerDeadLetter) -> bool:
    """Return whether it is a foreign message. Its ``aggregate_id`` is then the message's key."""
    return _FOREIGN + "topic" in letter.headers


def foreign_headers(letter: ConsumerDeadLetter) -> dict[str, str]:
    """Return the producer's own headers of a foreign message, which its copy must have too."""
    return {
        name.removeprefix(_FOREIGN_HEADER): text
        for name, text in letter.headers.items()
        if name.startswith(_FOREIGN_HEADER)
    }


def dead_letter_of(
    letter_id: str,
    attributes: Mapping[str, str],
    body: bytes,
    *,
    topic: str,
    details: Mapping[str, str],
    problem: str | None = None,
    headers: Mapping[str, str] | None = None,
) -> ConsumerDeadLetter:
    """Describe any message in a dead-letter queue, however malformed.

    Args:
        letter_id: Its id in the queue.
        attributes: Its CloudEvents attributes, without a prefix.
        body: Its body.
        topic: The topic that it came from, or an empty string if that is unknown.
        details: Its ``dead_letter_*`` headers.
        problem: A reason, known to the adapter, why it cannot be redriven.
        headers: Its other headers. They are kept only for a foreign message.
    """
    aggregate_id = details.get(_FOREIGN + "key", "")
    if _FOREIGN + "topic" in details:
        topic = details[_FOREIGN + "topic"]
        attributes = {**attributes, wire.ID: details.get(_FOREIGN + "id", ""), wire.SOURCE: topic}
        own = {_FOREIGN_HEADER + name: text for name, text in (headers or {}).items()}
        details = {**details, **own}
    else:
        try:
            attributes, body = wire.in_binary_mode(attributes, body, where=letter_id)
            received = wire.received_event(attributes, body, where=letter_id)
            aggregate_id = received.message.aggregate_id
        except EventDeserializationError as error:
            # Other groups could not read whom it is addressed to, and would dead-letter it again.
            problem = problem or f"it is not a valid CloudEvent ({error})"
    if not topic:
        problem = problem or "its original topic is not recorded"
    if topic.endswith(wire.DEAD_LETTER_SUFFIX):  # a copy would be a new dead letter there
        problem = problem or f"it was read from {topic}; redrive the original there"
    attempts = details.get("dead_letter_attempts", "")
    return ConsumerDeadLetter(
        id=letter_id,
        topic=topic,
        message_id=attributes.get(wire.ID, ""),
        event_type=attributes.get(wire.TYPE) or details.get(_FOREIGN + "type", ""),
        aggregate_type=attributes.get(wire.AGGREGATETYPE, ""),
        aggregate_id=aggregate_id or attributes.get(wire.SUBJECT, ""),
        error=details.get("dead_letter_error", ""),
        attempts=int(attempts[:18]) if attempts.isascii() and attempts.isdigit() else None,
        failed_at=_instant(details.get(wire.DEAD_LETTER_AT, "")),
        headers={**attributes, **details},
        payload=body,
        problem=problem,
    )


def redrive_attributes(letter: ConsumerDeadLetter, group: str) -> tuple[dict[str, str], str]:
    """Return the attributes of a copy that only ``group`` handles, and its ``dead_letter_at``.

    Send the copy in binary mode, with ``letter.payload`` as its body. The header
    ``dead_letter_at``, which takes no prefix, tells an inbox that it is a redrive.
    """
    attributes = {
        name: value
        for name, value in letter.headers.items()
        if value and not name.startswith("dead_letter_")
    }
    failed_at = letter.failed_at or dt.datetime.now(dt.UTC)
    return attributes | {wire.CONSUMERGROUP: group}, failed_at.isoformat()


def redrive_in_batches[SourceT](
    letters: Iterable[StoredLetter[SourceT]],
    ids: Collection[str],
    on_progress: Callable[[int], object],
    *,
    send: Callable[[Sequence[StoredLetter[SourceT]]], Sequence[Exception | None]],
    remove: Callable[[Sequence[StoredLetter[SourceT]]], object],
) -> int:
    """Implement ``IDeadLetterQueue.redrive``. It stops at the first batch with a failed send.

    Args:
        letters: All dead letters, in the order of failure.
        ids: Those to redrive.
        on_progress: Receives the number removed.
        send: Sends copies of letters, which belong to different aggregates. Returns ``None`` for
            each confirmed copy, or the error to raise.
        remove: Removes letters from the queue.
    """
    wanted, count = set(ids), 0
    chosen = (stored for stored in letters if stored[0].id in wanted and stored[0].problem is None)
    with tempfile.SpooledTemporaryFile(_BATCH_BYTES) as file:
        ordered = _in_event_order(chosen, file)
        for batch in _batches(ordered, key=lambda letter: letter.aggregate_id):
            errors = send(batch)
            sent = [stored for stored, error in zip(batch, errors, strict=True) if error is None]
            if sent:
                remove(sent)
                count += len(sent)
                on_progress(len(sent))
            for error in errors:
                if error is not None:
                    raise error
    return count


def discard_in_batches[SourceT](
    letters: Iterable[StoredLetter[SourceT]],
    ids: Collection[str],
    on_progress: Callable[[int], object],
    *,
    remove: Callable[[Sequence[StoredLetter[SourceT]]], object],
) -> int:
    """Implement ``IDeadLetterQueue.discard``; see ``redrive_in_batches``."""
    wanted, count = set(ids), 0
    chosen = (stored for stored in letters if stored[0].id in wanted)
    for batch in _batches(chosen, key=lambda letter: letter.id):
        remove(batch)
        count += len(batch)
        on_progress(len(batch))
    return count


@attrs.frozen
class _BufferedLetter[SourceT]:
    """The offset of a dead letter in a temporary file, and its event's position and time."""

    offset: int
    source: SourceT
    position: tuple[int, ...]
    time: dt.datetime | None


def _in_event_order[SourceT](
    letters: Iterable[StoredLetter[SourceT]], file: IO[bytes]
) -> Iterator[StoredLetter[SourceT]]:
    """Sort each aggregate's letters, because one that failed again follows its successors."""
    aggregates: defaultdict[tuple[str, str], list[_BufferedLetter[SourceT]]] = defaultdict(list)
    turns = []
    for letter, source in letters:
        time = _instant(letter.headers.get(wire.TIME, ""))
        turns.append(aggregates[letter.aggregate_type, letter.aggregate_id])
        turns[-1].append(_BufferedLetter(file.tell(), source, _position(letter), time))
        pickle.dump(letter, file)
    for buffered in aggregates.values():
        buffered[:] = reversed(_by_position(buffered))
    for buffered in turns:
        first = buffered.pop()
        file.seek(first.offset)
        yield pickle.load(file), first.source  # noqa: S301  # written above, to a private file


def _position(letter: ConsumerDeadLetter) -> tuple[int, ...]:
    """Return the event's epoch, version and index; empty if it has no valid version."""
    names = wire.AGGREGATEEPOCH, wire.AGGREGATEVERSION, wire.EVENTINDEX
    try:
        epoch, version, index = (int(letter.headers.get(name) or 0) for name in names)
    except ValueError:
        return ()
    return (epoch, version, index) if version else ()


def _by_position[SourceT](
    letters: list[_BufferedLetter[SourceT]],
) -> list[_BufferedLetter[SourceT]]:
    """Sort them if their times agree: a recreated aggregate may restart without a new epoch."""
    ordered = sorted(letters, key=lambda letter: letter.position)
    times = [letter.time for letter in ordered if letter.time and letter.position]
    agree = len(times) == len(letters) and all(a <= b for a, b in itertools.pairwise(times))
    return ordered if agree else letters


def _batches[SourceT](
    letters: Iterable[StoredLetter[SourceT]], *, key: Callable[[ConsumerDeadLetter], str]
) -> Iterator[list[StoredLetter[SourceT]]]:
    """Yield consecutive letters in batches of limited size, in which no key repeats."""
    batch: dict[str, StoredLetter[SourceT]] = {}
    size = 0
    for letter, source in letters:
        if key(letter) in batch or len(batch) >= _BATCH_SIZE or size >= _BATCH_BYTES:
            yield list(batch.values())
            batch, size = {}, 0
        batch[key(letter)] = letter, source
        size += len(letter.payload)
    if batch:
        yield list(batch.values())


def _instant(text: str) -> dt.datetime | None:
    with contextlib.suppress(ValueError, OverflowError):
        instant = dt.datetime.fromisoformat(text)
        return instant.replace(tzinfo=instant.tzinfo or dt.UTC).astimezone(dt.UTC)
    return None
