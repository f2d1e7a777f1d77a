"""Java programs on Apache's RocketMQ client and fastjson2, and the events that they exchange."""

import datetime as dt
import enum
import functools
import subprocess
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from decimal import Decimal
from pathlib import Path

import attrs

from pragmatic_ddd import DomainEvent
from tests.services import debian, maven
from tests.services.folder import STATE, exclusive, make_whole
from tests.services.java import java, source_program
from tests.support import servers

ZONE = "Asia/Shanghai"
_ARTIFACTS = [
    "org.apache.rocketmq:rocketmq-client:5.3.3",  # 5.5 is built against a newer fastjson2
    "com.alibaba.fastjson2:fastjson2:2.0.53",
]


class Channel(enum.Enum):
    WEB = "web"
    SHOP = 2


@attrs.frozen
class Line:
    product_code: str
    quantity: int


class Values(DomainEvent):
    big_id: int
    ratio: float
    is_gift: bool
    raw: bytes
    note: str
    coupon: str | None
    image_url: str
    long_text: str
    amount: Decimal
    instant: dt.datetime
    local_at: dt.datetime
    round_at: dt.datetime
    legacy_date: dt.datetime
    offset_at: dt.datetime
    due_date: dt.date
    opens_at: dt.time
    wait: dt.timedelta
    reference: uuid.UUID
    channel: Channel
    by_number: dict[int, str]
    by_channel: dict[Channel, Decimal]
    lines: tuple[Line, ...]


class Paid(Values, name="java.paid"):
    pass


class Shipped(Values, name="java.shipped"):
    pass


class StockChanged(DomainEvent, name="java.stock-changed"):
    on_hand: int


_AT = dt.datetime(2026, 1, 2, 3, 4, 5, 123_000, tzinfo=dt.UTC)
VALUES = {
    "big_id": 2**60 + 1,
    "ratio": 1e-7,
    "is_gift": True,
    "raw": b"\x00\x7f\x80\xff",
    "note": '茶 {1:"x"}',
    "coupon": None,
    "image_url": "tea.png",
    "long_text": "x" * 5000,
    "amount": Decimal("12345678901234567890.50"),
    **dict.fromkeys(["instant", "local_at", "legacy_date", "offset_at"], _AT),
    "round_at": _AT.replace(second=0, microsecond=0),
    "due_date": dt.date(2026, 2, 1),
    "opens_at": dt.time(9, 30, 0, 500_000),
    "wait": -dt.timedelta(seconds=3690.5),
    "reference": uuid.UUID(int=1),
    "channel": Channel.WEB,
    "by_number": {-1: "x", 2: "y"},
    "by_channel": {Channel.SHOP: Decimal(10)},
    "lines": (Line("tea", 2),),
}


def exchange(topic: str, broadcasts: str, folder: Path) -> list[str]:
    """Run ``Peer.java``, and return its report of each reply."""
    program = _program("Peer.java", folder)
    output = subprocess.check_output(
        [*program, servers.rocketmq_name_server(), topic, broadcasts], text=True, timeout=150
    )
    return sorted(line for line in output.splitlines() if line.startswith("reply "))


@contextmanager
def orderly_member(
    name_server: str, topic: str, group: str, journal: Path
) -> Iterator[subprocess.Popen[bytes]]:
    """Run ``OrderlyMember.java``. ``communicate`` stops it cleanly, and the exit kills it."""
    program = _program("OrderlyMember.java", journal.parent)
    command = [*program, name_server, topic, group, str(journal)]
    with subprocess.Popen(command, stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def _program(source: str, folder: Path) -> list[str]:
    debian.install([{"mvn": "maven"}])
    shared = STATE / "java-peer"
    with exclusive(shared):
        fetch = functools.partial(maven.fetch, artifacts=_ARTIFACTS, log=shared / "maven.log")
        make_whole(shared / "jars", fetch)
    options = [f"-Duser.home={folder}", f"-Duser.timezone={ZONE}", "-XX:TieredStopAtLevel=1"]
    return [
        *java(shared / "jars", folder, options),
        *source_program(Path(__file__).with_name(source)),
    ]
