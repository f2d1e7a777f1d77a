"""Remembers the parameters of commands, because inspecting a signature is slow."""

import types
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

from pragmatic_ddd_app.injection import Parameter

_ByValueCount = dict[int, Sequence[Parameter]]


class SignatureCache:
    """Keeps neither a closure nor a method's object alive. Thread-safe."""

    def __init__(self) -> None:
        self._functions = WeakKeyDictionary[object, _ByValueCount]()
        # Separate, because binding a function removes its first parameter.
        self._methods = WeakKeyDictionary[object, _ByValueCount]()

    def parameters(
        self, function: object, value_count: int, inspect: Callable[[], Sequence[Parameter]]
    ) -> Sequence[Parameter]:
        """Return the result of ``inspect``, which is called once per function and value count."""
        known = self._functions
        if isinstance(function, types.MethodType):
            known = self._methods
            function = function.__func__
        if type(function) is not types.FunctionType:  # it may be unhashable, or change
            return inspect()
        by_count = known.setdefault(function, {})
        if value_count not in by_count:
            by_count[value_count] = inspect()
        return by_count[value_count]
