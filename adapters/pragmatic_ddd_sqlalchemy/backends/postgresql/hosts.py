"""Connecting with a PostgreSQL URL that lists several hosts.

libpq and psycopg apply their timeout to each host in turn. asyncpg applies it to all of them
together, so a silent host would use it up and the next one would never be tried.

The relay divides ``outbox.store-timeout`` between the hosts, and gives each at least 2 s.
"""

from collections.abc import Callable, Mapping
from typing import Any

from sqlalchemy.engine.interfaces import DBAPIConnection

_ASYNCPG_DEFAULT_TIMEOUT_SECONDS = 60
# Besides OSError, asyncpg itself tries the next host after these.
_TRY_NEXT_HOST = frozenset({"CannotConnectNowError", "TargetServerAttributeNotMatched"})


def host_count(parameters: Mapping[str, Any]) -> int:
    """Return the number of hosts in a driver's connect parameters."""
    hosts = parameters.get("host")
    return len(hosts) if isinstance(hosts, list | tuple) else str(hosts).count(",") + 1


def connect_asyncpg(
    connect: Callable[..., DBAPIConnection],
    parameters: Mapping[str, Any],
    max_seconds_per_host: float | None,
) -> DBAPIConnection:
    """Try each host for its share of asyncpg's timeout, and raise the last host's error."""
    hosts, ports, count = parameters.get("host"), parameters.get("port"), host_count(parameters)
    if not isinstance(ports, list | tuple):
        ports = [ports] * count
    # prefer-standby compares the hosts with each other.
    is_compared = parameters.get("target_session_attrs") == "prefer-standby"
    if not isinstance(hosts, list | tuple) or not 1 < count == len(ports) or is_compared:
        return connect(**parameters)
    share = float(parameters.get("timeout") or _ASYNCPG_DEFAULT_TIMEOUT_SECONDS) / count
    timeout = min(share, max_seconds_per_host or share)
    *others, last = (
        {**parameters, "host": host, "port": port, "timeout": timeout}
        for host, port in zip(hosts, ports, strict=True)
    )
    for host_parameters in others:
        try:
            return connect(**host_parameters)
        except Exception as error:
            # SQLAlchemy 2.1 wraps asyncpg's errors.
            names = {type(error).__name__, type(error.__cause__).__name__}
            if not isinstance(error, OSError) and names.isdisjoint(_TRY_NEXT_HOST):
                raise
    return connect(**last)
