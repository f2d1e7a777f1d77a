"""Changes after which payloads still decode, but to other values than were written."""

import json
import re
from collections.abc import Iterator, Sequence
from typing import Any

from pragmatic_ddd_orjson.contracts.compatibility import Unwritten, field_changes
from pragmatic_ddd_orjson.contracts.lock_file import Revision
from pragmatic_ddd_orjson.contracts.samples import samples_of
from pragmatic_ddd_orjson.event_types import Upcaster
from pragmatic_ddd_orjson.schemas import Schema

# Delivery restores these from the message, but not ``occurred_at``.
_RESTORED = {"aggregate_version", "event_id", "event_index", "operation_code"}
_PATH_STEP = re.compile(r"\[\w*\]|[^.\[]+")


def renames(writer: Schema, reader: Schema) -> Iterator[str]:
    """Describe each object that both loses and gains fields."""
    return (_describe(one) for one in field_changes(writer, reader).unwritten if one.unread)


def losses(revision: Revision, reader: Schema, upcasters: Sequence[Upcaster]) -> Iterator[str]:
    """Describe the values that are probably lost when a readable revision is decoded."""
    if not upcasters:
        yield from renames(revision.schema, reader)
        return
    changes = field_changes(revision.schema, reader)
    samples = revision.examples or samples_of(revision.schema)
    payloads = _upcast(samples, upcasters)
    shared = sorted(changes.shared - _RESTORED)
    if dropped := [
        one for one in shared if _values_at(one, samples) and not _values_at(one, payloads)
    ]:
        yield f"the upcaster drops {', '.join(dropped)}, so defaults replace the values"
    for prefix, names, unread in changes.unwritten:
        unset = [one for one in names if not _values_at(prefix + one, payloads)]
        if unset and (lost := [it for it in unread if _is_ignored(prefix, it, samples, upcasters)]):
            yield _describe(Unwritten(prefix, unset, lost))
    for path, problem in changes.renumbered.items():
        if _values_at(path, samples) == _values_at(path, payloads):
            yield problem


def _describe(rename: Unwritten) -> str:
    unset = " or ".join(rename.prefix + one for one in rename.names)
    lost = " or ".join(rename.prefix + one for one in rename.unread)
    return f"field {unset}: gets its default, and the value of {lost} is lost"


def _copied(samples: Sequence[Any]) -> list[Any]:
    return list(json.loads(json.dumps(samples)))  # deepcopy would keep shared values shared


def _upcast(samples: Sequence[Any], upcasters: Sequence[Upcaster]) -> list[Any]:
    payloads = _copied(samples)  # an upcaster may modify them
    for upcaster in upcasters:
        payloads = list(map(upcaster, payloads))
    return payloads


def _is_ignored(
    prefix: str, name: str, samples: Sequence[Any], upcasters: Sequence[Upcaster]
) -> bool:
    """Return whether the upcasters produce the same other fields without this one."""

    def without(payloads: list[Any]) -> list[Any]:
        for owner in _values_at(prefix, payloads):
            if isinstance(owner, dict):
                owner.pop(name, None)
        return payloads

    try:
        reduced = _upcast(without(_copied(samples)), upcasters)
    except Exception:  # noqa: BLE001  # an upcaster needs the field
        return False
    return without(reduced) == without(_upcast(samples, upcasters))


def _values_at(path: str, payloads: Sequence[Any]) -> list[Any]:
    """Return all values at a path such as ``lines[].sku``."""
    values = list(payloads)
    for step in _PATH_STEP.findall(path):
        values = [child for value in values for child in _children(value, step)]
    return values


def _children(value: object, step: str) -> list[Any]:
    if isinstance(value, list | tuple):
        return [one for index, one in enumerate(value) if step in ("[]", f"[{index}]")]
    if not isinstance(value, dict):
        return []
    if step == "[key]":
        return list(value)
    return [one for key, one in value.items() if step in ("[]", key)]
