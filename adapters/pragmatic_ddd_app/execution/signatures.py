"""Remembers the parameters of commands, because inspecting a signature is slow."""

import types
from collections.abc import Callable, Sequence
from weakref import WeakKeyDictionary

from pragmatic_ddd_app.injection import Parameter


class SignatureCache:
    """Keeps neither a closure nor a method's object alive. Thread-safe."""

    def __init__(self) -> None:
        self._functions = WeakKeyDictionary[object, Sequence[Parameter]]()
        # Separate, because binding a function removes its first parameter.
        self._methods = WeakKeyDictionary[object, Sequence[Parameter]]()

    def parameters(
        self, function: object, inspect: Callable[[], Sequence[Parameter]]
    ) -> Sequence[Parameter]:
        """Return the result of ``inspect``, which is called once for a function or a method."""
        known = self._functions
        if isinstance(function, types.MethodType):
            known = self._methods
            function = function.__func__
        if type(function) is not types.FunctionType:  # it may be unhashable, or change
            return inspect()
        if function not in known:
            known[function] = inspect()
        return known[function]
