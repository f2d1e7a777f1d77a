"""Finds the input that an attempt of a call has used up, so that no retry runs without it.

The input is compared, and never copied or restored: the caller may share it with other threads, and
a first attempt must get the caller's own objects.
"""

import contextlib
import functools
import io
import itertools
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from typing import Any

from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd_app.contents import COLLECTIONS, fields_of, without_scalars

# Returns what a retry must find unchanged. Any: each reader is for certain classes.
type _Reader = Callable[[Any], list[object]]

# A closure can hold a whole cache, whose size must not slow each command down.
_MAX_HELD_OBJECTS = 100

# In a closure's dict, these may be a counter, a flag or a placeholder for a result.
_REPLACEABLE = (int, bool, type(None))

_FILE_ATTRIBUTES = ("file", "stream")  # in which the uploads of web frameworks keep their file


class InputSnapshot:
    """The state of a command's or a handler's input before its first attempt.

    Any change of the values counts. The function may also hold services, caches, counters and lists
    for its results, so what it holds may grow. It counts if a collection has become shorter, or if
    an entry of a dict or a pydantic model is removed or replaced.

    Args:
        values: The command's values, or the handler's events.
        held: The arguments of a partial, the variables of a closure, and default arguments.
    """

    def __init__(self, values: Sequence[object], held: Sequence[object] = ()) -> None:
        self._states: list[tuple[object, _Reader, list[object]]] = []
        self._lengths: list[tuple[Any, int]] = []  # Any: one of COLLECTIONS
        self._record_values(values)
        if held:
            self._record_held(held)

    def find_used(self) -> object | None:
        """Return an object that a retry would not find as the first attempt did."""
        for value, read, before in self._states:
            if not _is_unchanged(value, read, before):
                return value
        return next((value for value, length in self._lengths if len(value) < length), None)

    def _record_values(self, values: Sequence[object]) -> None:
        pending = without_scalars(values)
        seen: set[int] = set()
        while pending:
            value = pending.pop()
            cls: type = type(value)
            if id(value) not in seen and (read := _reader_of(cls)) is not None:
                seen.add(id(value))
                state = read(value)
                self._states.append((value, read, state))
                pending += without_scalars(state)

    def _record_held(self, held: Sequence[object]) -> None:
        found: list[Any] = list(held)  # Any: its class is checked
        for value in found:  # it grows, so the nearest objects come first
            capacity = max(_MAX_HELD_OBJECTS - len(found), 0)
            cls: type = type(value)
            read = _reader_of(cls)
            if read in (_file_position, _iterator_position):
                self._states.append((value, read, read(value)))
            elif issubclass(cls, COLLECTIONS):
                self._lengths.append((value, len(value)))
                members = dict.values(value) if read is _keys_and_values else value
                found += without_scalars(list(itertools.islice(members, capacity)))
            elif read is not None:
                found += without_scalars(read(value))[:capacity]
            if read in (_keys_and_values, _pydantic_fields):
                read_entries = _first_entries_reader(value)
                self._states.append((value, read_entries, read_entries(value)))


def _first_entries_reader(holder: object) -> _Reader:
    """Return a reader for the first entries that a dict or a pydantic model has now."""
    entries = holder if isinstance(holder, dict) else vars(holder)
    first = list(itertools.islice(dict.items(entries), _MAX_HELD_OBJECTS))
    fixed = [key for key, value in first if type(value) not in _REPLACEABLE]

    def read(_holder: object) -> list[object]:
        are_present = [dict.__contains__(entries, key) for key, _ in first]
        return [*are_present, *(dict.get(entries, key) for key in fixed)]

    return read


def _is_unchanged(value: object, read: _Reader, before: list[object]) -> bool:
    try:
        return read(value) == before
    except Exception:  # noqa: BLE001  # only a replaced item is compared, and an array then raises
        return False


@functools.lru_cache(maxsize=1000)
def _reader_of(cls: type) -> _Reader | None:
    """Return how to read an instance's state, or ``None`` if it is not input."""
    if issubclass(cls, COLLECTIONS):
        return _keys_and_values if issubclass(cls, dict) else list
    # Reading a mapped object could load it. A callable is a service, even if it is a mock that
    # can be iterated. An endless source of ids has no last item that a retry could miss.
    is_callable = any("__call__" in vars(base) for base in cls.__mro__)
    if hasattr(cls, "__mapper__") or is_callable or cls in (itertools.count, itertools.cycle):
        return None
    if issubclass(cls, io.IOBase):
        return _file_position
    if issubclass(cls, Iterator | AsyncIterator):
        return _iterator_position
    if is_pydantic_model(cls):
        return _pydantic_fields
    return _field_reader(cls)


def _field_reader(cls: type) -> _Reader | None:
    # The other fields are the object's own state, such as the cache of a service.
    names = [field.name for field in fields_of(cls) if field.init and field.name[0] != "_"]
    if names:
        return lambda value: [getattr(value, name, None) for name in names]
    if hasattr(cls, "multi_items"):  # Starlette's form, with its uploads
        return lambda form: [value for _, value in form.multi_items()]
    # Any other object may be a service, and is not searched.
    return _wrapped_files if hasattr(cls, "close") else None


def _keys_and_values(value: dict[object, object]) -> list[object]:
    return [*value, *dict.values(value)]  # a multi-valued dict would hide its lists


def _pydantic_fields(model: Any) -> list[object]:  # noqa: ANN401  # pydantic is optional
    fields = vars(model)  # it also has the results of cached properties
    return [*map(fields.get, type(model).model_fields), model.model_extra]


def _wrapped_files(upload: object) -> list[object]:
    """Return the file of an upload, or the next wrapper around it."""
    files: list[object] = []
    for name in _FILE_ATTRIBUTES:
        # Not getattr, which a proxy can answer with anything.
        with contextlib.suppress(Exception):  # it has no such attribute, or the property fails
            file = object.__getattribute__(upload, name)
            if hasattr(type(file), "close"):
                files.append(file)
    return files


def _file_position(file: io.IOBase) -> list[object]:
    try:
        if file.closed or not file.readable():
            return [file.closed]
        return [file.tell()]
    except OSError, ValueError:  # a pipe, or a text file in the middle of a loop
        return _iterator_position(file)


def _iterator_position(_iterator: object) -> list[object]:
    """Return a state that equals no other, because an iterator does not say if it was read."""
    return [object()]
