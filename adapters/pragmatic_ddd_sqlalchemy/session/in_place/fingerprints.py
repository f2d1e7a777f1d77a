"""Comparison of a mutable value with its earlier state.

A fingerprint is a pickle. That is much faster than a deep copy, works for classes without
``__eq__``, and distinguishes ``[1]`` from ``[True]``. It never comes from the database.
"""

import contextlib
import datetime as dt
import enum
import functools
import io
import numbers
import pickle
import types
import uuid
import weakref

from pragmatic_ddd.domain.tracking import state_of

IMMUTABLE = (str, bytes, dt.date, dt.time, dt.timedelta, uuid.UUID, enum.Enum, numbers.Number)

_NEVER_PARTS = (*IMMUTABLE, tuple, frozenset, dt.tzinfo, types.BuiltinFunctionType)
WEAK: tuple[type, ...] = (
    weakref.WeakKeyDictionary,
    weakref.WeakValueDictionary,
    weakref.WeakSet,
    weakref.ReferenceType,
    *weakref.ProxyTypes,
)

# The classes and functions that fingerprints refer to.
_by_id: weakref.WeakValueDictionary[int, object] = weakref.WeakValueDictionary()


class Comparison(enum.Enum):
    """Whether a value has changed since its fingerprint was taken."""

    SAME = enum.auto()
    CHANGED = enum.auto()
    UNKNOWN = enum.auto()


class _LocalPickler(pickle.Pickler):
    """Also accepts lambdas, local classes, and the weak references of SQLAlchemy's ``Mutable``."""

    def persistent_id(self, obj: object) -> int | None:
        if type(obj) in WEAK:
            return 0
        if isinstance(obj, type | types.FunctionType):
            _by_id[id(obj)] = obj
            return id(obj)
        return None


class _LocalUnpickler(pickle.Unpickler):
    def persistent_load(self, pid: int) -> object:
        return _by_id[pid] if pid else weakref.WeakKeyDictionary()


class _PartFinder(_LocalPickler):
    """Collects the objects that a pickle consists of, except for immutable ones."""

    def __init__(self) -> None:
        super().__init__(io.BytesIO())
        self.parts: dict[int, object] = {}

    def persistent_id(self, obj: object) -> int | None:
        reference = super().persistent_id(obj)
        if reference is None and not (obj is None or isinstance(obj, _NEVER_PARTS)):
            self.parts[id(obj)] = obj
        return reference


def parts_of(value: object) -> dict[int, object]:
    """Return a value and the mutable objects in it, by their ``id()``."""
    finder = _PartFinder()
    with contextlib.suppress(Exception):  # pickling runs the code of the value's class
        finder.dump(value)
    return finder.parts


def fingerprint(value: object) -> bytes | None:
    """Return the current state of a value, or ``None`` if it cannot be pickled."""
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001  # pickling runs the code of the value's class
        buffer = io.BytesIO()
        with contextlib.suppress(Exception):
            _LocalPickler(buffer).dump(value)
            return buffer.getvalue()
        return None


def value_of(pickled: bytes) -> object:
    """Return a new object with the state of a fingerprint."""
    return _LocalUnpickler(io.BytesIO(pickled)).load()


def compare(value: object, before: bytes | None) -> Comparison:
    """Compare a value with an earlier fingerprint, if there is one."""
    if before is None:
        return Comparison.UNKNOWN
    if fingerprint(value) == before:
        return Comparison.SAME
    # Equal values can have different pickles: a cached property was read, or a set was reordered.
    with contextlib.suppress(Exception):  # unpickling and == run the code of the value's class
        if _by_value(state_of(value_of(before))) == _by_value(state_of(value)):
            return Comparison.UNKNOWN
    return Comparison.CHANGED


def _by_value(state: object) -> object:
    """In a result of ``state_of``, replace each object without ``__eq__`` by its attributes."""
    if isinstance(state, list | tuple):
        return list(map(_by_value, state))
    if isinstance(state, dict):
        return {key: _by_value(item) for key, item in state.items()}
    kind = type(state)
    if kind.__eq__ is not object.__eq__ or callable(state) or isinstance(state, IMMUTABLE):
        return state
    fields = state.__getstate__()
    if not isinstance(fields, dict):
        return state
    return {
        name: _by_value(state_of(field))
        for name, field in fields.items()
        if not isinstance(getattr(kind, name, None), functools.cached_property)
        and type(field) not in WEAK
    }
