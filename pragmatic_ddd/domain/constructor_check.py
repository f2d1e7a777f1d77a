"""Finds a constructor that changes or rejects the values of its own instance.

Reading passes the stored fields to the constructor, so one that turns euros into cents does it
twice. Writers therefore rebuild each instance of a class that has constructor code of the user's.

A change that a correct program may make only logs a warning; see ``is_minor_change`` and
``_may_be_refreshed``. The user's own ``composite`` is not checked, because SQLAlchemy constructs
it.
"""

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain.events import DomainEvent

_misuse = MisuseLog(__name__)

Fields = Mapping[str, object]
# Passes stored fields to the constructor, and returns the stored form of those that it changed.
Rebuild = Callable[[Fields], Fields]

_EVENT_FIELDS = attrs.fields_dict(DomainEvent)  # type: ignore[arg-type]  # its base applies attrs
_TIME = re.compile(r"\d{4}-\d\d-\d\d|\d\d:\d\d|\d{10}")  # a date, a time or a Unix timestamp
_ROUNDING_ERROR = 1e-14  # relative: the last two digits of a float
_REMEDY = (
    "make the constructor keep its own values, and convert input in a class method, such as "
    "Money.from_euros(); use a default factory for a time or an id"
)


class ConstructorProblem(NamedTuple):
    """Why an instance would not be read as it was written.

    Attributes:
        field: The affected field, or an empty string if it is unknown.
        reason: The problem and its remedy. It quotes no value, which could be a secret.
        is_certain: Whether no correct program has this problem.
        cause: What the constructor raised.
    """

    field: str
    reason: str
    is_certain: bool = True
    cause: Exception | None = None


def has_custom_constructor(kind: type[Any]) -> bool:
    """Return whether a class has a converter, a post-init or an ``__init__`` of the user's."""
    return bool(_converted_fields(kind)) or _has_post_init(kind) or not _has_generated_init(kind)


def has_custom_validator(kind: type) -> bool:
    """Return whether a class has an attrs validator of the user's."""
    built_in = [field.validator for field in _EVENT_FIELDS.values()]
    fields = attrs.fields(kind) if attrs.has(kind) else ()
    return any(field.validator not in (None, *built_in) for field in fields)


def check_constructor(kind: type, stored: Fields, rebuild: Rebuild) -> ConstructorProblem | None:
    """Return the problem for which the caller must reject an instance, and log any other."""
    problem = _find_problem(kind, stored, rebuild)
    if problem is None or problem.is_certain:
        return problem
    warn_of_constructor(kind, problem)
    return None


def warn_of_constructor(kind: type, problem: ConstructorProblem) -> None:
    """Log a problem, once for its class."""
    place = f"{kind.__module__}.{kind.__qualname__}.{problem.field}".removesuffix(".")
    _misuse.once("constructor-changes-value", kind).warn("%s: %s", place, problem.reason)


def _find_problem(kind: type, stored: Fields, rebuild: Rebuild) -> ConstructorProblem | None:
    try:
        changed = rebuild(stored)
        if not changed:
            return None
        # Between the two others: if a clock has not ticked for them, it has not for this one.
        changed_again = _changed_again(stored, changed, rebuild)
        repeated = rebuild(stored)
    except MemoryError:
        raise
    except RecursionError:  # the check needs more stack than reading does
        return None
    except Exception as error:  # noqa: BLE001  # reported; a constructor is user code
        return _rejection(kind, error)
    reason = f"the constructor of {kind.__name__} would change it when it is read: {_REMEDY}"
    for field, value in changed.items():
        varies = field not in repeated or repeated[field] != value
        is_refreshed = field not in changed_again and _may_be_refreshed(kind, field, value)
        if not (varies or is_refreshed or is_minor_change(stored[field], value)):
            return ConstructorProblem(field, reason)
    return ConstructorProblem(next(iter(changed)), reason, is_certain=False)


def _changed_again(stored: Fields, changed: Fields, rebuild: Rebuild) -> Fields:
    try:
        return rebuild({**stored, **changed})
    except Exception:  # noqa: BLE001  # the first change is what gets reported
        return changed


def _may_be_refreshed(kind: type, field: str, value: object) -> bool:
    """Return whether a field may follow something that has changed since its construction.

    That is a coarse clock, which two rebuilds do not reveal, or the id, time or version of an
    event, which the library assigns later.
    """
    if issubclass(kind, DomainEvent):
        is_assigned = field in _EVENT_FIELDS and field != "aggregate_id"
        if is_assigned or field not in _converted_fields(kind):
            return True
    return _TIME.match(str(value)) is not None


def is_minor_change(before: object, after: object) -> bool:
    """Return whether stored values differ at most in order, padding or rounding, at any depth.

    Working programs do this for only some values, with ``tuple(set(items))``,
    ``text.strip()[:10]`` or ``x / sum(xs)``.
    """
    if isinstance(before, dict) and isinstance(after, dict):
        has_same_keys = before.keys() == after.keys()
        return has_same_keys and all(is_minor_change(before[key], after[key]) for key in before)
    if isinstance(before, list | tuple) and isinstance(after, list | tuple):
        if sorted(map(repr, before)) == sorted(map(repr, after)):
            return True
        return len(before) == len(after) and all(map(is_minor_change, before, after, strict=True))
    if isinstance(before, str) and isinstance(after, str) and before.strip() == after.strip():
        return True
    return repr(before) == repr(after) or _is_rounding_error(str(before), str(after))


def _is_rounding_error(before: str, after: str) -> bool:
    if "." not in before + after:  # integers are exact
        return False
    try:
        return math.isclose(float(before), float(after), rel_tol=_ROUNDING_ERROR)
    except ValueError:
        return False


def _rejection(kind: type, error: Exception) -> ConstructorProblem:
    converted = _converted_fields(kind)
    field = converted[0] if len(converted) == 1 and not _has_post_init(kind) else ""
    suspects = f" (it converts {', '.join(converted)})" if converted and not field else ""
    reason = (
        f"the constructor of {kind.__name__}{suspects} would raise {type(error).__name__} when it "
        f"is read: {_REMEDY}"
    )
    return ConstructorProblem(field, reason, cause=error)


def _converted_fields(kind: type) -> list[str]:
    built_in = _EVENT_FIELDS["aggregate_id"].converter
    fields = attrs.fields(kind) if attrs.has(kind) else ()
    return [field.name for field in fields if field.converter not in (None, built_in)]


def _has_post_init(kind: type) -> bool:
    return hasattr(kind, "__attrs_post_init__") or hasattr(kind, "__post_init__")


def _has_generated_init(kind: type[Any]) -> bool:
    # If attrs or dataclasses rename their code, plain classes are needlessly checked too.
    code = getattr(kind.__init__, "__code__", None)
    return code is not None and (
        code.co_filename.startswith("<attrs generated")
        or code.co_qualname.startswith("__create_fn__.")
    )
