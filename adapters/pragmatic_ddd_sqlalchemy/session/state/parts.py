"""Holds the state of the modules above this folder, without knowing their classes.

A module defines a class for its state, and looks it up in the holder with the right lifetime::

    frame.parts[ChangedLists]            until the savepoint ends; a release merges it outwards
    stack.parts[CommitResult]            until the outermost transaction ends
    work.session_parts[StartedSaga]      as long as the session

The first look-up creates the state. Only code that may import the class can reach it.
"""

from typing import TYPE_CHECKING, Any, Protocol, Self


class IFramePart(Protocol):
    """State that follows savepoints. A rollback discards it."""

    def absorb(self, released: Self) -> None:
        """Merge the state of a released savepoint into this one."""


class _ByClass(dict[type, Any]):  # Any: each value is an instance of its key
    __slots__ = ()

    def __missing__(self, kind: type) -> object:
        self[kind] = kind()
        return self[kind]


class Parts(_ByClass):
    """One instance of each class that is looked up. ``in`` does not create one."""

    __slots__ = ()

    if TYPE_CHECKING:  # a real override would add a call to every look-up

        def __getitem__[PartT](self, kind: type[PartT]) -> PartT: ...


class FrameParts(_ByClass):
    """Like ``Parts``, for the state of one savepoint."""

    __slots__ = ()

    if TYPE_CHECKING:

        def __getitem__[FramePartT: IFramePart](self, kind: type[FramePartT]) -> FramePartT: ...
