"""Lets a tester redirect the library's objects that hold an engine instead of using sessions."""

import contextlib
from collections.abc import Iterator
from typing import Protocol

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy.connections.engine import root_engine

_REDIRECT = "_pragmatic_ddd_redirect"  # an attribute of the engine


class IRedirect(Protocol):
    """Stands in for an engine's database during a test."""

    @property
    def engine(self) -> sa.Engine:
        """The engine of the test's database."""

    def take_ids(self, table: sa.Table, sequence: str, count: int, first: int | None) -> int:
        """Take consecutive ids and return the lowest. A missing sequence begins at ``first``."""


@contextlib.contextmanager
def redirecting(engine: sa.Engine, redirect: IRedirect) -> Iterator[None]:
    """Apply a redirect to an engine and its copies for a block."""
    root = root_engine(engine)
    previous = getattr(root, _REDIRECT, None)
    setattr(root, _REDIRECT, redirect)
    try:
        yield
    finally:
        setattr(root, _REDIRECT, previous)


def redirect_of(engine: sa.Engine) -> IRedirect | None:
    """Return the redirect of the innermost tester, if there is one."""
    redirect = None
    visited = set()
    while (root := root_engine(engine)) not in visited:
        visited.add(root)
        found: IRedirect | None = getattr(root, _REDIRECT, None)
        if found is not None:
            redirect = found
            engine = found.engine
    return redirect


def effective_engine(engine: sa.Engine) -> sa.Engine:
    """Return the test suite's own engine if it replaces this one, and otherwise this one."""
    redirect = redirect_of(engine)
    if redirect is None or root_engine(redirect.engine) is root_engine(engine):
        return engine
    return redirect.engine
