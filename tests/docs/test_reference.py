"""The reference pages match the code."""

import ast
import datetime as dt
import importlib
import inspect
import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd import errors
from pragmatic_ddd.application.configuration import MappingConfigurationSource, bind, duration
from pragmatic_ddd.application.durable.config import DurableConfig
from pragmatic_ddd.application.outbox import EagerPoolConfig, OutboxRelayConfig
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd_app.wiring.messaging import ConsumerConfig
from pragmatic_ddd_app.wiring.retention import InboxConfig
from pragmatic_ddd_cdc import CdcConfig
from pragmatic_ddd_kafka import KafkaConfig
from pragmatic_ddd_local import LocalEventManagerConfig
from pragmatic_ddd_rabbitmq import RabbitMqConfig
from pragmatic_ddd_redis import RedisConfig
from pragmatic_ddd_rocketmq import RocketMqConfig
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcConfig
from pragmatic_ddd_sqlalchemy import outbox_table

_REFERENCE = Path(__file__).parent.parent.parent / "docs" / "reference"


def _rows(page: str, columns: int, section: str = "") -> Iterator[list[str]]:
    """Yield the body rows of the tables that have this many columns."""
    text = (_REFERENCE / page).read_text(encoding="utf-8")
    if section:
        text = text.partition(f"\n## {section}\n")[2].partition("\n## ")[0]
    for line in text.splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if line.startswith(("| `", "| |")) and len(cells) == columns:
            yield cells


def _name(cell: str) -> str:
    found = re.match(r"`([^`]+)`", cell)
    return found[1] if found else ""


def _warning_codes() -> Iterator[str]:
    """Yield the codes that the source passes to a ``MisuseLog``. Each must be a literal."""
    root = _REFERENCE.parent.parent
    for path in (*(root / "pragmatic_ddd").rglob("*.py"), *(root / "adapters").rglob("*.py")):
        if "misuse" not in (text := path.read_text(encoding="utf-8")):
            continue
        for node in ast.walk(ast.parse(text)):
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Attribute)
                and node.func.attr in ("always", "once", "has_logged")
                and "misuse" in ast.unparse(node.func.value)
            ):
                yield ast.literal_eval(node.args[0])


def test_every_warning_code_is_listed_once_in_alphabetical_order() -> None:
    assert [_name(row[0]) for row in _rows("warnings.md", 3)] == sorted(set(_warning_codes()))


def test_core_exceptions_are_listed_with_base_and_retryability() -> None:
    rows = _rows("errors.md", 4, "Core exceptions")
    listed = {_name(row[0]): (_name(row[1]), row[2]) for row in rows}

    public = [
        cls
        for name, cls in inspect.getmembers(errors, inspect.isclass)
        if issubclass(cls, PragmaticError) and not name.startswith("_")
    ]
    assert listed == {
        cls.__name__: (_public_base(cls), "yes" if cls.retryable else "no") for cls in public
    }


def test_adapter_exceptions_are_listed() -> None:
    page = (_REFERENCE / "errors.md").read_text(encoding="utf-8")
    adapters = (_REFERENCE.parents[1] / "adapters").glob("pragmatic_ddd_*/__init__.py")
    exported = {
        name
        for adapter in adapters
        for name in importlib.import_module(adapter.parent.name).__all__
        if name.endswith("Error")
    }

    assert exported
    assert {name for name in exported if f"`{name}`" not in page} == set()


def _public_base(cls: type[PragmaticError]) -> str:
    bases = [base for base in cls.__mro__[1:] if issubclass(base, PragmaticError)]
    return next((base.__name__ for base in bases if not base.__name__.startswith("_")), "")


_CONFIGS: dict[str, type[Any]] = {
    "outbox": OutboxRelayConfig,
    "outbox.eager": EagerPoolConfig,
    "cdc": CdcConfig,
    "durable": DurableConfig,
    "inbox": InboxConfig,
    "consumer": ConsumerConfig,
    "event.local": LocalEventManagerConfig,
    "kafka": KafkaConfig,
    "rabbitmq": RabbitMqConfig,
    "redis": RedisConfig,
    "rocketmq": RocketMqConfig,
    "rocketmq-grpc": RocketMqGrpcConfig,
}
_REQUIRED = {
    "kafka.bootstrap-servers": "127.0.0.1:9092",
    "rabbitmq.url": "amqp://127.0.0.1",
    "redis.url": "redis://127.0.0.1",
    "rocketmq.name-server": "127.0.0.1:9876",
    "rocketmq-grpc.endpoints": "127.0.0.1:8081",
}
_BROKERS = [key.partition(".")[0] for key in _REQUIRED]


def _documented_settings() -> Iterator[tuple[str, str, str]]:
    """Yield key, default and allowed values, expanding shared settings for each broker."""
    for key, default, allowed, _ in _rows("configuration.md", 4):
        yield _name(key), default, allowed
    name = ""
    for key, brokers, default, allowed, _ in _rows("configuration.md", 5):
        name = _name(key) or name
        for broker in _BROKERS if brokers == "all" else brokers.split(", "):
            yield f"{broker}.{name}", default, allowed


_SETTINGS = {row[0]: row for row in _documented_settings()}
_FIELDS = {
    f"{prefix}.{field.name.replace('_', '-')}": field
    for prefix, config in _CONFIGS.items()
    for field in attrs.fields(config)
}


def test_every_setting_is_listed_once() -> None:
    assert sorted(key for key, _, _ in _documented_settings()) == sorted(_FIELDS)


@pytest.mark.parametrize("key", sorted(_FIELDS))
def test_documented_default_matches_the_code(key: str) -> None:
    default = _FIELDS[key].default
    documented = _name(_SETTINGS[key][1])

    assert (_SETTINGS[key][1] == "required") == (default is attrs.NOTHING)
    if default in (attrs.NOTHING, None, ()):
        assert documented == ""
    elif isinstance(default, dt.timedelta):
        assert duration(documented) == default
    else:
        assert documented.lower() == str(default).lower()


@pytest.mark.parametrize("key", sorted(_FIELDS))
def test_documented_range_matches_the_validator(key: str) -> None:
    allowed = _SETTINGS[key][2]
    lowest, highest = _bounds(allowed)

    if lowest is None:
        assert allowed in {"string", "boolean", "`session-timeout` to `1d`"}
        return
    is_duration = _FIELDS[key].type in (dt.timedelta, dt.timedelta | None)
    step = 0.001 if is_duration else 1.0
    assert _accepts(key, lowest, is_duration)
    assert lowest == 0 or not _accepts(key, lowest - step, is_duration)
    if highest is not None:
        assert _accepts(key, highest, is_duration)
        assert not _accepts(key, highest + step, is_duration)


def _bounds(allowed: str) -> tuple[float | None, float | None]:
    """Parse a range such as ">0 to `1h`", "≥`1`" or "`1` to `256`"."""
    if found := re.fullmatch(r">0(?: to `(\w+)`)?", allowed):
        return 0.001, _amount(found[1])
    if found := re.fullmatch(r"≥`(\w+)`", allowed):
        return _amount(found[1]), None
    if found := re.fullmatch(r"`(\w+)` to `(\w+)`", allowed):
        return _amount(found[1]), _amount(found[2])
    return None, None


def _amount(text: str | None) -> float | None:
    if text is None:
        return None
    return float(text) if text.isdigit() else duration(text).total_seconds()


def _accepts(key: str, amount: float, is_duration: bool) -> bool:
    prefix = key.rpartition(".")[0]
    text = f"{amount * 1000:.0f}ms" if is_duration else f"{amount:.0f}"
    try:
        bind(_CONFIGS[prefix], MappingConfigurationSource({**_REQUIRED, key: text}), prefix=prefix)
    except ConfigurationError:
        return False
    return True


def test_outbox_columns_are_listed_in_order() -> None:
    listed = [_name(row[0]) for row in _rows("table.md", 2)]

    assert listed == outbox_table(sa.MetaData()).columns.keys()


def test_only_the_pages_about_releases_name_a_release() -> None:
    """A code block may show the current version, as in a log line or a wheel's name."""
    docs = _REFERENCE.parent
    project = tomllib.loads((docs.parent / "pyproject.toml").read_text(encoding="utf-8"))
    current = project["project"]["version"].partition(".dev")[0]
    changelog = (docs.parent / "CHANGELOG.md").read_text(encoding="utf-8")
    released = re.findall(r"^## \[?(\d+\.\d+\.\d+)", changelog, re.MULTILINE)
    exempt = ("adr/", "changelog.md", "reference/benchmarks.md", "reference/compatibility.md")

    mentions = []
    for page in sorted(docs.rglob("*.md")):
        name = page.relative_to(docs).as_posix()
        if name.startswith(exempt):
            continue
        for index, text in enumerate(page.read_text(encoding="utf-8").split("```")):
            is_code = index % 2 == 1
            rejected = {*released} - {current} if is_code else {*released, current}
            numbers = re.findall(r"\d+(?:\.\d+)+", text)
            mentions += [f"{name}: {number}" for number in numbers if number in rejected]

    assert released
    assert mentions == [], "move remarks on releases to reference/compatibility.md"
