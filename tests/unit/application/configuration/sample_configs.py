"""Config classes shared by the configuration tests."""

import datetime as dt
import enum
from decimal import Decimal
from pathlib import Path

import attrs
from attrs import validators


@attrs.frozen(kw_only=True)
class AConfig:
    poll_interval: dt.timedelta = attrs.field(
        default=dt.timedelta(minutes=5), validator=validators.gt(dt.timedelta())
    )
    batch_size: int = attrs.field(default=200, validator=validators.ge(1))
    share: float = 0.5
    compact: bool = False
    topic: str = "events"
    tag: str | None = None


class Color(enum.Enum):
    RED = "r"
    DARK_BLUE = 2


@attrs.frozen(kw_only=True)
class Everything:
    color: Color = Color.RED
    colors: tuple[Color, ...] = ()
    waits: list[dt.timedelta] = attrs.field(factory=list)
    hosts: frozenset[str] = frozenset()
    limit: Decimal = Decimal(0)
    since: dt.datetime = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
    day: dt.date = dt.date(2026, 1, 1)
    folder: Path = Path()
    share: float = 0.5
    count: int = 1
    compact: bool = False
    text: str = ""
    wait: dt.timedelta | None = None
