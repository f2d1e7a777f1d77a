"""The durability profiles: how a write is confirmed, and which server settings that requires.

::

    memory        XADD succeeded
    append-only   XADD succeeded on a server with an append-only file (the default)
    synced        ... and WAITAOF confirmed the fsync (Redis or Valkey 7.2)
    replicas = n  ... and WAIT or WAITAOF confirmed n replicas

With ``appendfsync everysec``, the default, Redis replies before the fsync, which follows within
about a second. On a slow disk it buffers up to two seconds of writes in memory. With ``always`` it
replies after the fsync.
"""

import datetime as dt
import re
from typing import Final

import attrs

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.events import Durability
from pragmatic_ddd_redis.client import Command, Exchange, checked
from pragmatic_ddd_redis.errors import CommandError, NotReadyError, is_from_replica

MEMORY: Final = "memory"
APPEND_ONLY: Final = "append-only"
SYNCED: Final = "synced"
PROFILES: Final = (MEMORY, APPEND_ONLY, SYNCED)

_SECTIONS = ("server", "persistence", "memory", "cluster")
_APPENDS = re.compile(rb"^aof_enabled:1\r?$", re.MULTILINE)
_IS_LOADING = re.compile(rb"^loading:1\r?$", re.MULTILINE)
_EVICTS = re.compile(rb"^maxmemory_policy:(allkeys-\w+)\r?$", re.MULTILINE)
_UNLIMITED = re.compile(rb"^maxmemory:0\r?$", re.MULTILINE)
_IN_CLUSTER = re.compile(rb"^cluster_enabled:1\r?$", re.MULTILINE)
_IS_SENTINEL = re.compile(rb"^(?:redis|server)_mode:sentinel\r?$", re.MULTILINE)
_TEMPORARY_ERROR = re.compile(r"BUSY |WAITAOF cannot be used with replica")
_WAIT_FRACTION = 0.8  # leaves time for the network round trip

_MEANINGS = {
    MEMORY: "the server has the event in memory; persistence is not checked",
    APPEND_ONLY: (
        "a server that keeps an append-only file has the event; with appendfsync everysec a crash "
        "or power failure may lose the last two seconds of events"
    ),
    SYNCED: "the event is in the append-only file on the server's disk",
}


@attrs.frozen(kw_only=True)
class Confirmation:
    """Builds and checks the command that confirms the preceding writes of a pipeline.

    Attributes:
        profile: One of ``PROFILES``.
        replicas: The number of replicas that must acknowledge the writes.
        within: The timeout.
    """

    profile: str
    replicas: int
    within: dt.timedelta

    @property
    def durability(self) -> Durability:
        """The minimum durability of a confirmed event."""
        meaning = _MEANINGS[self.profile]
        if self.replicas:
            also = "on disk, too" if self.profile == SYNCED else "in their memory"
            meaning += f"; {self.replicas} of its replicas have it {also}, and one must take over"
        return Durability(
            name=self.profile,
            sent_means=meaning,
            survives_process_crash=self.profile == SYNCED,
            survives_power_loss=self.profile == SYNCED,
            survives_node_loss=self.replicas > 0,
        )

    @property
    def command(self) -> Command | None:
        """The command to append, or ``None`` if the replies to the writes are sufficient."""
        milliseconds = max(1, int(self.within.total_seconds() * 1000 * _WAIT_FRACTION))
        if self.profile == SYNCED:
            return ("WAITAOF", 1, self.replicas, milliseconds)
        if self.replicas:
            return ("WAIT", self.replicas, milliseconds)
        return None

    def shortfall(self, reply: object) -> str | None:
        """Return why the reply to ``command`` is insufficient, or ``None`` if it confirms."""
        if isinstance(reply, Exception):
            return f"written, but not confirmed: {reply}"
        synced, replicas = reply if isinstance(reply, list) else (1, reply)
        if self.profile == SYNCED and synced < 1:
            return "written, but the append-only file was not synced in time"
        if not isinstance(replicas, int) or replicas < self.replicas:
            return f"written, but only {replicas} of {self.replicas} replicas acknowledged in time"
        return None


def check_server(exchange: Exchange, profile: str) -> None:
    """Check that the server's settings meet the profile, and that it is a standalone server.

    Raises:
        ConfigurationError: The server is unsuitable, or its settings cannot be read.
        NotSentError: The server is unreachable.
        NotReadyError: It is loading its data, is busy with a script, or cannot sync as a replica.
        NoReplyError: The server did not reply.
    """
    settings = _settings(exchange, profile)
    if is_sentinel(settings):
        raise _unsuitable(
            "redis.url: the server is a Redis Sentinel, which stores no data",
            "use the address of a proxy or a host name that follows the master",
        )
    if _IN_CLUSTER.search(settings):
        raise _unsuitable(
            "redis.url: Redis Cluster is not supported, because a stream, its leases and its dead "
            "letters must be on one server",
            "use a standalone server",
        )
    # This comes first, because Redis reports aof_enabled:0 while it reads that file.
    if _IS_LOADING.search(settings):
        raise NotReadyError("the server is loading its data")
    if profile == MEMORY:
        return
    if not _APPENDS.search(settings):
        raise _unsuitable(
            f"redis.durability = {profile}: the server has no append-only file, so a "
            "restart loses events",
            f"set appendonly yes, or choose {MEMORY}",
        )
    policy = _EVICTS.search(settings)
    if policy is not None and not _UNLIMITED.search(settings):
        raise _unsuitable(
            f"redis.durability = {profile}: the server deletes whole streams when its memory is "
            f"full (maxmemory-policy {policy[1].decode()})",
            f"set noeviction, or choose {MEMORY}",
        )
    if profile == SYNCED:
        _check_waitaof(exchange)


def is_sentinel(info: bytes) -> bool:
    """Return whether the output of ``INFO server`` is that of a Sentinel."""
    return _IS_SENTINEL.search(info) is not None


def _unsuitable(problem: str, fix: str) -> ConfigurationError:
    return ConfigurationError([f"{problem}; {fix}"]).with_fix(fix)


def _settings(exchange: Exchange, profile: str) -> bytes:
    """Return the ``INFO`` output. It is optional for the ``memory`` profile."""
    replies = exchange([("INFO", section) for section in _SECTIONS])
    try:
        return b"".join(reply for reply in map(checked, replies) if isinstance(reply, bytes))
    except CommandError as error:
        _raise_if_temporary(error)
        if profile == MEMORY:
            return b""
        raise ConfigurationError(
            [f"redis.durability = {profile}: cannot check the server, INFO failed: {error}"]
        ) from error


def _check_waitaof(exchange: Exchange) -> None:
    try:
        checked(exchange([("WAITAOF", 0, 0, 1)])[0])
    except CommandError as error:
        _raise_if_temporary(error)
        raise ConfigurationError(
            [f"redis.durability = {SYNCED}: requires Redis or Valkey 7.2 or newer: {error}"]
        ) from error


def _raise_if_temporary(error: CommandError) -> None:
    reply = error.__cause__
    if is_from_replica(reply) or _TEMPORARY_ERROR.match(str(reply)):
        raise NotReadyError(str(error)) from error
