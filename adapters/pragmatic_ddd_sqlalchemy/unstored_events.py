"""Reporting a commit that leaves out events: a warning, or an error if the outbox is strict."""

import logging
import re
from collections.abc import Sequence
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.orm.attributes import instance_state

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.same_database import database_of

_MOST_NAMED = 5
_DEFAULT_PORTS = {"postgresql": 5432, "mysql": 3306, "mariadb": 3306}
_COMMENTS = r"(?>\s|/\*.*?\*/|--[^\n]*\n)*+"
_COMMIT = re.compile(rf"{_COMMENTS}(?:COMMIT|END)\b", re.IGNORECASE | re.DOTALL)
# The common ones among the statements that cause an implicit commit on MySQL and MariaDB.
_MYSQL_COMMIT = re.compile(
    rf"{_COMMENTS}(?:COMMIT|BEGIN(?!\s+NOT)|START\s+TRANSACTION|ALTER|RENAME|TRUNCATE|GRANT|REVOKE"
    r"|(?:LOCK|ANALYZE|OPTIMIZE)\s+TABLES?"
    r"|(?:CREATE|DROP)(?!\s+(?:OR\s+REPLACE\s+)?(?:TEMPORARY|PREPARE)))\b",
    re.IGNORECASE | re.DOTALL,
)

_logger = logging.getLogger(__name__)

# Location and strictness of each engine with an outbox. Its dialect stands for the engine, because
# the copies made by Engine.execution_options() share it.
_outboxes: "WeakKeyDictionary[sa.Dialect, tuple[object, bool]]" = WeakKeyDictionary()


def register_outbox(engine: sa.Engine, *, strict: bool) -> None:
    """Record that the engine's database has an outbox. One strict outbox makes it strict."""
    _, was_strict = _outboxes.get(engine.dialect, (None, False))
    _outboxes[engine.dialect] = _location(engine.url), strict or was_strict


def strictness_of(engine: sa.Engine) -> bool | None:
    """Return whether the outbox in the engine's database is strict; ``None`` if it has none."""
    if engine.dialect in _outboxes:
        return _outboxes[engine.dialect][1]
    location = _location(engine.url)
    # keyrefs() is a snapshot: another thread may register an outbox meanwhile.
    known = [_outboxes[dialect] for key in _outboxes.keyrefs() if (dialect := key())]
    return max((strict for other, strict in known if other == location), default=None)


def is_commit_statement(statement: str, dialect: sa.Dialect) -> bool:
    """Return whether a statement commits the transaction without SQLAlchemy's knowledge."""
    pattern = _MYSQL_COMMIT if dialect.name in {"mysql", "mariadb"} else _COMMIT
    return pattern.match(statement) is not None


def report_unstored(aggregates: Sequence[AggregateRoot], advice: str, *, strict: bool) -> None:
    """Log that a commit does not include the events of these aggregates, if there are any.

    Raises:
        UnitOfWorkError: Instead of logging, if ``strict`` is set.
    """
    if not aggregates:
        return
    names = ", ".join(_name(one) for one in aggregates[:_MOST_NAMED])
    if len(aggregates) > _MOST_NAMED:
        names += f" and {len(aggregates) - _MOST_NAMED} more"
    if strict:
        raise UnitOfWorkError(f"the commit would not store the events of {names}: {advice}")
    _logger.warning(
        "the commit does not store the events of %s: %s. With SqlAlchemyOutbox(strict=True) "
        "this raises an error",
        names,
        advice,
    )


def _location(url: sa.URL) -> object:
    host = (url.host or "localhost").lower()
    port = url.port or _DEFAULT_PORTS.get(url.get_backend_name())
    return "localhost" if host in {"127.0.0.1", "::1"} else host, port, database_of(url)


def _name(aggregate: AggregateRoot) -> str:
    """Name an aggregate without loading an expired attribute."""
    state = instance_state(aggregate)
    key = state.identity or (state.dict.get("id"),)
    identity = key[0] if len(key) == 1 else key
    return f"{aggregate.aggregate_name} {identity!r} ({type(aggregate).__name__})"
