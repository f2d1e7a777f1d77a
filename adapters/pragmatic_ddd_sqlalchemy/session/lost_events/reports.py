"""Reports a commit that does not store its events: with an error if the outbox is strict."""

from collections.abc import Sequence

import sqlalchemy as sa

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_sqlalchemy.backends.selection import find_backend
from pragmatic_ddd_sqlalchemy.connections.engine import database_of
from pragmatic_ddd_sqlalchemy.session.lost_events.watcher import Location, outboxes

_misuse = MisuseLog(__name__)

_MAX_NAMES = 5


def register_outbox(engine: sa.Engine, *, strict: bool) -> None:
    """Record that the engine's database has an outbox. One strict outbox makes it strict."""
    _, was_strict = outboxes.get(engine.dialect, (None, False))
    outboxes[engine.dialect] = _location(engine.url), strict or was_strict


def strictness_of(engine: sa.Engine) -> bool | None:
    """Return whether the outbox in the engine's database is strict; ``None`` if it has none."""
    if engine.dialect in outboxes:
        return outboxes[engine.dialect][1]
    location = _location(engine.url)
    return max((strict for other, strict in _known_outboxes() if other == location), default=None)


def has_name_of_known_database(engine: sa.Engine) -> bool:
    """Return whether an outbox is in a database of this name, whatever its host and port."""
    database = database_of(engine.url)
    return any(location[-1] == database for location, _ in _known_outboxes())


def report_unstored(aggregates: Sequence[AggregateRoot], advice: str, *, strict: bool) -> None:
    """Log that a commit does not include the events of these aggregates, if there are any.

    Raises:
        UnitOfWorkError: Instead of logging, if ``strict`` is set.
    """
    if not aggregates:
        return
    names = ", ".join(_name(aggregate) for aggregate in aggregates[:_MAX_NAMES])
    if len(aggregates) > _MAX_NAMES:
        names += f" and {len(aggregates) - _MAX_NAMES} more"
    if strict:
        raise UnitOfWorkError(f"the commit would not store the events of {names}: {advice}")
    _misuse.always("events-not-stored").warn(
        "the commit does not store the events of %s: %s. With SqlAlchemyOutbox(strict=True) "
        "this raises an error",
        names,
        advice,
    )


def _known_outboxes() -> list[tuple[Location, bool]]:
    # keyrefs() is a snapshot: another thread may register an outbox meanwhile.
    return [outboxes[dialect] for key in outboxes.keyrefs() if (dialect := key())]


def _location(url: sa.URL) -> Location:
    host = (url.host or "localhost").lower()
    backend = find_backend(url.get_backend_name())
    port = url.port or (backend.server.default_port if backend and backend.server else None)
    return "localhost" if host in {"127.0.0.1", "::1"} else host, port, database_of(url)


def _name(aggregate: AggregateRoot) -> str:
    """Name an aggregate without loading an expired attribute."""
    state = sa.inspect(aggregate, raiseerr=False)
    key = getattr(state, "identity", None) or (vars(aggregate).get("id"),)
    identity = key[0] if len(key) == 1 else key
    return f"{aggregate.aggregate_name} {identity!r} ({type(aggregate).__name__})"
