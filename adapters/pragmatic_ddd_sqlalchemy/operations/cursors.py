"""Positions in a list that is ordered by a time and an id. They outlive the row that they name."""

import datetime as dt
import re

import sqlalchemy as sa

from pragmatic_ddd.application.inputs.arguments import check_type, safe_repr

Position = tuple[dt.datetime, str]

START: Position = dt.datetime(1970, 1, 1, tzinfo=dt.UTC), ""

_FORMAT = "%Y%m%dT%H%M%S.%fZ"
_CURSOR = re.compile(r"(\d{8}T\d{6}\.\d{6}Z)_([ -~]+)")


def cursor_of(position: Position) -> str:
    """Return a position as text."""
    return f"{position[0]:{_FORMAT}}_{position[1]}"


def position_of(after: str | None) -> Position:
    """Parse a cursor, or raise ``ValueError``."""
    if after is None:
        return START
    check_type("after", after, str)
    if (found := _CURSOR.fullmatch(after)) is None:
        raise ValueError(f"after must be the next_after of a page, got {safe_repr(after)}")
    return dt.datetime.fromisoformat(found[1]), found[2]


def is_after(
    time: sa.ColumnElement[dt.datetime], key: sa.ColumnElement[str], position: Position
) -> sa.ColumnElement[bool]:
    """Return the condition for the later rows, which can use an index on ``time``."""
    return (time >= position[0]) & ((time > position[0]) | (key > position[1]))
