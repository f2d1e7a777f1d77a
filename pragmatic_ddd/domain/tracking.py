"""Tracking: what became of a collection since it was loaded.

Nothing is recorded while a collection changes. It remembers what was loaded, and compares when
it is asked: so every operation of a list or a dict is tracked, and so are items that were
changed in place.
"""

import dataclasses
import enum
from collections import defaultdict, deque
from collections.abc import Callable, Hashable, Iterable, Mapping
from types import MappingProxyType
from typing import Generic, Protocol, TypeVar, runtime_checkable

import attrs

from pragmatic_ddd.domain.callables import (
    synchronous_result,
)
from pragmatic_ddd.domain.entity import MARKS, Entity

KeyT = TypeVar("KeyT")
ItemT = TypeVar("ItemT")

_COLLECTIONS = (list, tuple, Mapping, set, frozenset)


@runtime_checkable
class ITrackable(Protocol):
    """An item that stays the same one while its values change, known by its id: every entity."""

    @property
    def id(self) -> object:
        """Return the identity; ``None`` until it is given."""


@attrs.frozen(kw_only=True)
class Changes(Generic[KeyT, ItemT]):
    """What to do to what was loaded, so that it becomes what is there now. False: nothing.

    Attributes:
        added: New items, by the place that they have now.
        updated: Items that were loaded with other values, by the place that they have now.
        removed: Items that are no longer there, by the place that they were loaded at.
        moved: Where items are now that have another place, updated ones too, by the place that
            they were loaded at. In a dict nothing moves: what has another key is another item.
    """

    added: Mapping[KeyT, ItemT]
    updated: Mapping[KeyT, ItemT]
    removed: Mapping[KeyT, ItemT]
    moved: Mapping[KeyT, KeyT] = attrs.field(factory=dict)

    def __bool__(self) -> bool:
        return bool(self.added or self.updated or self.removed or self.moved)


@attrs.frozen
class LoadedItem(Generic[ItemT]):
    """An item, and what it was like when it was loaded.

    Attributes:
        item: The object itself; it may have changed since.
        key: By what it is known.
        state: Its values, apart from the object.
    """

    item: ItemT
    key: object
    state: object


def state_of(value: object) -> object:
    """Return the values of an object, apart from it: what changes in place shows in the next one.

    Attrs classes, with the marks of entities, dataclasses, lists, tuples, dicts and sets are
    looked into, to any depth; everything else is taken for immutable, and compared with ``==``.
    Values of two types are never the same.
    """
    return _state_of(value, frozenset())


def state_of_item(item: object) -> object:
    """Return the values of an item, as ``state_of``, if its changes in place can be seen there.

    Raises:
        TypeError: It can change, and cannot be looked into: it has an ``id``, no hash, or
            attributes and no ``==`` of its own.
    """
    kind = type(item)
    if not _is_looked_into(item) and not isinstance(item, (enum.Enum, type)):
        has_hash = getattr(kind, "__hash__", None) is not None  # object's type says it always has
        is_equal_to_itself_only = kind.__eq__ is object.__eq__ and hasattr(item, "__dict__")
        if isinstance(item, ITrackable) or not has_hash or is_equal_to_itself_only:
            raise TypeError(
                f"cannot detect in-place changes to {kind.__qualname__}: make it an entity, an "
                f"attrs class, a dataclass, or a value with __eq__, __hash__ and no id"
            )
    return state_of(item)


def _is_looked_into(value: object) -> bool:
    return _field_names(type(value)) is not None or isinstance(value, _COLLECTIONS)


def _field_names(kind: type) -> list[str] | None:
    """Return the names of the fields of an attrs class or a dataclass."""
    if attrs.has(kind):
        return [field.name for field in attrs.fields(kind)]
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind)]
    return None


def _state_of(value: object, outer: frozenset[int]) -> object:
    kind = type(value)
    if id(value) in outer:  # a child that knows its parent
        return kind, None
    within = outer | {id(value)}
    names = _field_names(kind)
    if names is not None:
        if isinstance(value, Entity):  # its marks are no fields, and stored all the same
            names += MARKS
        return kind, [_state_of(getattr(value, name, None), within) for name in names]
    if isinstance(value, (list, tuple)):
        return kind, [_state_of(item, within) for item in value]
    if isinstance(value, Mapping):
        return kind, {key: _state_of(item, within) for key, item in value.items()}
    if isinstance(value, (set, frozenset)):
        return kind, frozenset(value)
    return kind, value


class TrackedList(list[ItemT], Generic[ItemT]):
    """A list for repositories that write differences. Change it in place: it is a real list.

    An item is known by its class and id, if it is ``ITrackable`` and the id is given; else by its
    value. A replaced entity with the same id, or one that was changed in place, is an update; a
    replaced value is one removed and one added. Equal items are told apart by their order.

    Not safe to change from several threads, like any list.

    Args:
        loaded: What is stored. Of a new aggregate nothing is: start empty, then append.
        key: By what an item is known instead, such as ``lambda line: line.sku``; hashable.

    Raises:
        TypeError: An item is neither ``ITrackable`` nor hashable, and there is no ``key``; or it
            could be changed in place without being seen: it is of a plain class.
    """

    def __init__(
        self, loaded: Iterable[ItemT] = (), *, key: Callable[[ItemT], Hashable] | None = None
    ) -> None:
        super().__init__(loaded)
        self._key = _known_by if key is None else key
        self._loaded = self._snapshot()

    @property
    def loaded(self) -> tuple[ItemT, ...]:
        """The items that were loaded: the objects themselves, as they are now."""
        return tuple(each.item for each in self._loaded)

    def changes(self) -> Changes[int, ItemT]:
        """Return what became of it since it was loaded, by position; takes time for every item.

        Raises:
            TypeError: As when it was made.
        """
        now = self._snapshot()
        origins = _origins(self._loaded, now)
        kept = set(origins.values())
        return Changes(
            added={place: each.item for place, each in enumerate(now) if place not in origins},
            updated={
                place: now[place].item
                for place, origin in origins.items()
                if now[place].state != self._loaded[origin].state
            },
            removed={
                place: each.item for place, each in enumerate(self._loaded) if place not in kept
            },
            moved={origin: place for place, origin in origins.items() if place != origin},
        )

    def accept_changes(self) -> None:
        """Take what is there now for loaded: the changes have been written.

        If the transaction that wrote them is rolled back, load the aggregate again.
        """
        self._loaded = self._snapshot()

    def _snapshot(self) -> tuple[LoadedItem[ItemT], ...]:
        return tuple(LoadedItem(item, self._key_of(item), state_of_item(item)) for item in self)

    def _key_of(self, item: ItemT) -> Hashable:
        key = synchronous_result("key", self._key(item))
        try:
            hash(key)
        except TypeError:
            raise TypeError(
                f"cannot identify an item of type {type(item).__name__}: expected a hashable id, "
                f"value or key; pass a key function, such as key=lambda item: item.number"
            ) from None
        return key


def _known_by(item: object) -> object:
    if isinstance(item, ITrackable) and item.id is not None:
        return type(item), item.id
    return item


def _origins(
    loaded: tuple[LoadedItem[ItemT], ...], now: tuple[LoadedItem[ItemT], ...]
) -> dict[int, int]:
    """Return for each item that was loaded its place then, by its place now.

    What has stayed at its place is found first, so that of equal items as few move as can be.
    """
    origins = {
        place: place
        for place, (then, each) in enumerate(zip(loaded, now, strict=False))
        if then.key == each.key
    }
    waiting: defaultdict[object, deque[int]] = defaultdict(deque)
    for place, then in enumerate(loaded):
        if place not in origins:
            waiting[then.key].append(place)
    for place, each in enumerate(now):
        if place not in origins and waiting[each.key]:
            origins[place] = waiting[each.key].popleft()
    return origins


class TrackedDict(dict[KeyT, ItemT], Generic[KeyT, ItemT]):
    """A dict for repositories that write differences. Change it in place: it is a real dict.

    An item is known by its key. One that was replaced or changed in place is an update, unless
    it has the same type and values as before.

    Not safe to change from several threads, like any dict.

    Args:
        loaded: What is stored. Of a new aggregate nothing is: start empty, then set items.

    Raises:
        TypeError: An item could be changed in place without being seen: it is of a plain class.
    """

    def __init__(self, loaded: Mapping[KeyT, ItemT] = MappingProxyType({})) -> None:
        super().__init__(loaded)
        self._loaded = self._snapshot()

    @property
    def loaded(self) -> Mapping[KeyT, ItemT]:
        """The items that were loaded: the objects themselves, as they are now."""
        return {key: each.item for key, each in self._loaded.items()}

    def changes(self) -> Changes[KeyT, ItemT]:
        """Return what became of it since it was loaded, by key; takes time for every item.

        Raises:
            TypeError: An item could be changed in place without being seen.
        """
        now = self._snapshot()
        return Changes(
            added={key: each.item for key, each in now.items() if key not in self._loaded},
            updated={
                key: each.item
                for key, each in now.items()
                if key in self._loaded and each.state != self._loaded[key].state
            },
            removed={key: each.item for key, each in self._loaded.items() if key not in self},
        )

    def accept_changes(self) -> None:
        """Take what is there now for loaded: the changes have been written.

        If the transaction that wrote them is rolled back, load the aggregate again.
        """
        self._loaded = self._snapshot()

    def _snapshot(self) -> dict[KeyT, LoadedItem[ItemT]]:
        return {key: LoadedItem(item, key, state_of_item(item)) for key, item in self.items()}
