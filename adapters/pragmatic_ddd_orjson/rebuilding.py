"""Rebuilds an instance from its JSON when it is written, to check its constructor."""

from collections.abc import Mapping, Sequence
from contextvars import ContextVar
from typing import Any

import attrs
import orjson

from pragmatic_ddd.domain.constructor_check import Fields, check_constructor, is_minor_change
from pragmatic_ddd_orjson.hooks import ConversionError, Hooks, Read

# Nested instances are already checked. Checking them in each rebuild would take exponential time.
_is_rebuilding: ContextVar[bool] = ContextVar("is_rebuilding", default=False)

_UNWRITABLE = object()


@attrs.frozen
class Rebuilder:
    """Checks the instances of one attrs class or dataclass.

    Attributes:
        owner: The class.
        fields: Its fields.
        hooks: The hooks of each field, by name.
    """

    owner: type
    fields: Sequence[Any]
    hooks: Mapping[str, Hooks]

    def checked(self, written: Fields) -> Fields | ConversionError:
        """Return the written fields of an instance, or the error that rejects it."""
        if _is_rebuilding.get():
            return written
        token = _is_rebuilding.set(True)
        try:
            problem = check_constructor(self.owner, written, self._changes)
        finally:
            _is_rebuilding.reset(token)
        if problem is None:
            return written
        return ConversionError(problem.reason, f".{problem.field}" if problem.field else "")

    def _changes(self, written: Fields) -> Fields:
        if _UNWRITABLE in written.values():
            return written
        try:
            raw = orjson.loads(orjson.dumps(written))
            values = {
                field.name: self.hooks[field.name].read(raw[field.name], field.type)
                for field in self.fields
            }
        except ConversionError, orjson.JSONEncodeError:
            return {}  # the fault of a nested value, and not of this constructor
        # Written anew, so that what a nested class changes is not attributed to this one.
        given = {name: self._write(name, value) for name, value in values.items()}
        rebuilt = self.owner(**{field.alias: values[field.name] for field in self.fields})
        changes = {}
        for name, value in values.items():
            kept = getattr(rebuilt, name)
            rewritten = self._write(name, kept)
            if rewritten == given[name]:
                continue
            # Such as 1.0 and 1.00. Equality alone misses eq=False, and a change in place.
            is_equal = (
                is_minor_change(given[name], rewritten) and value is not kept and value == kept
            )
            if not is_equal:
                changes[name] = rewritten
        return changes

    def _write(self, name: str, value: object) -> object:
        written = self.hooks[name].write(value)
        return _UNWRITABLE if type(written) is ConversionError else written


def read_back_error(owner: type, written: object, read: Read) -> ConversionError | None:
    """Return the error for an instance whose validators reject the declared types of its values."""
    try:
        read(orjson.loads(orjson.dumps(written)), owner)
    except orjson.JSONEncodeError:
        return None  # reported with its field when the whole payload is encoded
    except ConversionError as error:
        return error.with_remedy(
            "; it would fail when it is read: make the validators accept the declared types"
        )
    return None
