"""Dead letters grouped by error, ignoring the ids and numbers in it."""

import collections
import datetime as dt
import re
from collections.abc import Iterable

import attrs

_WORD = re.compile(r"\w[\w-]*")
_DIGIT = re.compile(r"\d")
_JOINED = re.compile(r"-?\*(?:[.,:]\*)*")  # negative and decimal numbers, times and addresses
_MIN_ID_LENGTH = 3  # a shorter id without digits could be an ordinary word


@attrs.frozen(kw_only=True)
class DeadLetterSummary:
    """A dead letter of the outbox or of a consumer group, without its payload.

    Attributes:
        id: The id that actions take. In the outbox, it is the message id.
        message_id: The event's id.
        event_type: The event's name.
        aggregate_type: The aggregate's name.
        aggregate_id: The aggregate's id.
        error: The last error.
        at: When the outbox stored it, or when the consumer gave up, if that is known.
        problem: Why it cannot be delivered again, or ``None`` if it can.
    """

    id: str
    message_id: str
    event_type: str
    aggregate_type: str
    aggregate_id: str
    error: str
    at: dt.datetime | None
    problem: str | None = None


@attrs.frozen
class ErrorGroup:
    """Dead letters whose errors differ only in ids and numbers.

    Attributes:
        pattern: The error, with ``*`` for each id and number.
        letters: The dead letters, in their original order.
    """

    pattern: str
    letters: tuple[DeadLetterSummary, ...]


def group_by_error(letters: Iterable[DeadLetterSummary]) -> list[ErrorGroup]:
    """Group dead letters by error, the largest group first."""
    groups = collections.defaultdict(list)
    for letter in letters:
        groups[_pattern(letter)].append(letter)
    found = (ErrorGroup(pattern, tuple(members)) for pattern, members in groups.items())
    return sorted(found, key=lambda group: -len(group.letters))


def _pattern(letter: DeadLetterSummary) -> str:
    ids = [id_ for id_ in (letter.message_id, letter.aggregate_id) if len(id_) >= _MIN_ID_LENGTH]
    error = letter.error
    for id_ in ids:
        if not _WORD.fullmatch(id_):
            error = error.replace(id_, "*")

    def masked(match: re.Match[str]) -> str:
        word = match[0]
        is_number = _DIGIT.search(word) and not word.endswith(("Error", "Exception"))
        return "*" if is_number or word in ids else word

    return _JOINED.sub("*", _WORD.sub(masked, error))
