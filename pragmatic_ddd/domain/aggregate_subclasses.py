"""Checks and adapts a subclass of ``AggregateRoot`` when it is defined."""

import functools
import inspect
from typing import Any, ClassVar

from pragmatic_ddd.domain.annotations import annotations_of
from pragmatic_ddd.domain.entity import Entity
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.domain.pending import (
    PENDING_KEY,
    fields_for_copy,
)


def check_name_attribute(cls: type[Entity]) -> None:
    """Raise ``TypeError`` unless the class attribute ``aggregate_name`` can serve as a name."""
    name = inspect.getattr_static(cls, "aggregate_name")
    # Any string is accepted, because only the outbox and broadcasts restrict the characters.
    if not (name is None or isinstance(name, str) or hasattr(name, "__get__")):
        raise TypeError(
            f'{cls.__qualname__}.aggregate_name must be a string such as "shop.order", got {name!r}'
        )
    if not is_pydantic_model(cls):
        return
    if "ClassVar" not in str(annotations_of(cls).get("aggregate_name", ClassVar)):
        raise TypeError(
            f"{cls.__qualname__}.aggregate_name would become a column: annotate it as ClassVar[str]"
        )


def intercept_data_sync_hook(cls: Any, root: type) -> None:  # noqa: ANN401  # a subclass of AggregateRoot
    """Route the data-sync hook through ``around_hook``.

    Rules must be checked between the hook and the write, and a custom repository does both.
    """
    name = "trigger_data_sync_hook"
    owner = next(base for base in cls.__mro__ if name in vars(base))
    is_own = owner is cls
    if not is_own and issubclass(owner, root):
        return
    method = vars(owner)[name]
    if not inspect.isfunction(method):
        return

    @functools.wraps(method)
    def hook(self: Entity, *args: object, **kwargs: object) -> object:
        bound = method.__get__(self) if is_own else getattr(super(cls, self), name)
        pending = self.__dict__.get(PENDING_KEY)
        if pending is None or (around := pending.around_hook) is None:
            return bound(*args, **kwargs)
        pending.around_hook = None  # the hook may call that of its base class
        try:
            return around(lambda: bound(*args, **kwargs))
        finally:
            pending.around_hook = around

    type.__setattr__(cls, name, hook)


def separate_pydantic_copies(cls: Any) -> None:  # noqa: ANN401  # a pydantic model class
    """Give the copies of a model their own pending state. pydantic overrides ``__getstate__``."""
    get_state, get_copy = cls.__getstate__, cls.__copy__

    def get_separate_state(self: object) -> object:
        state = get_state(self)
        if isinstance(state, dict) and "__dict__" in state:
            return state | {"__dict__": fields_for_copy(state["__dict__"])}
        return state

    def get_separate_copy(self: object) -> object:
        copied = get_copy(self)
        object.__setattr__(copied, "__dict__", fields_for_copy(vars(copied)))
        return copied

    type.__setattr__(cls, "__getstate__", get_separate_state)
    type.__setattr__(cls, "__copy__", get_separate_copy)
