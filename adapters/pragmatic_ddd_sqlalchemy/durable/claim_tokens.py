"""The tokens that mark claimed queues.

A token is ``random/time/host:pid``, so that operators see who holds a queue, and since when.

To skip a running delivery, an operator *revokes* the claim: the token gets the prefix ``index!``,
where ``index`` is that delivery's position in the claim. The holder sees this when it renews the
lease, ends the call, and lets the lease expire. The stored lease of a revoked claim is longer by
``OPERATOR_PRIORITY``, so that the operator gets the queue before any worker.

A holder that is shutting down gives its token the prefix ``shutdown-``. It keeps the claim, but if
the process then exits or is killed, the expired lease does not count as a crash.
"""

import datetime as dt
import os
import re
import secrets
import socket
from typing import NamedTuple

from pragmatic_ddd.application.durable.config import MAX_BATCH_SIZE
from pragmatic_ddd_sqlalchemy.tables import MAX_TOKEN_LENGTH

OPERATOR_PRIORITY = dt.timedelta(seconds=10)
# Replaces the token of a holder that has stopped a handler for an operator. It is in the queue's
# row, because the handler may have locked the delivery.
# A stored format: see ADR 0040.
SHUTDOWN_TOKEN = "shutdown"  # noqa: S105  # not a secret

_MAX_LENGTH = MAX_TOKEN_LENGTH - len(f"{MAX_BATCH_SIZE - 1}!")
_NOT_IN_HOST_NAME = re.compile(r"[^A-Za-z0-9._-]")
# A stored format: see ADR 0040.
_TOKEN = re.compile(r"[\w-]+/(?P<time>[0-9a-f]{8})/(?P<process>.+)")


class Holder(NamedTuple):
    """The ``host:pid`` that has made a claim, and the database's time of it."""

    process: str
    since: dt.datetime


def new_claim_token(now: dt.datetime) -> str:
    """Return a token that no other claim has. Nothing is cached, because the process may fork."""
    prefix = f"{secrets.token_urlsafe(6)}/{int(now.timestamp()):08x}/"
    process = f"{_NOT_IN_HOST_NAME.sub('_', socket.gethostname())}:{os.getpid()}"
    return _shortened(prefix, process)


def stopping_token(token: str) -> str:
    """Return what a holder's token becomes when it begins to shut down."""
    prefix, separator, process = token.rpartition("/")
    return _shortened(f"{SHUTDOWN_TOKEN}-{prefix}{separator}", process)


def is_shutting_down(token: str | None) -> bool:
    """Return whether the holder of a stored token has recorded its shutdown."""
    return original_token(token).partition("-")[0] == SHUTDOWN_TOKEN


def is_held_with(stored: str | None, token: str) -> bool:
    """Return whether a queue's stored token is that of a claim, in any of its forms."""
    original = original_token(stored)
    return original == token or original == stopping_token(token)  # rarely needs both


def holder_of(token: str) -> Holder | None:
    """Return the holder, or ``None`` if the token names none, as after a claim is given up."""
    match = _TOKEN.fullmatch(original_token(token))
    if match is None:
        return None
    return Holder(match["process"], dt.datetime.fromtimestamp(int(match["time"], 16), dt.UTC))


def revoked_token(token: str, index: int) -> str:
    """Return the token that asks the holder to stop the claim's delivery at ``index``."""
    return f"{index}!{original_token(token)}"


def original_token(token: str | None) -> str:
    """Return a stored token as its holder knows it."""
    return (token or "").rpartition("!")[2]


def revoked_index(token: str | None) -> int | None:
    """Return the index in a revoked token, or ``None`` for any other."""
    index = (token or "").rpartition("!")[0]
    return int(index) if index else None


def lease_extension(token: str | None) -> dt.timedelta:
    """Return how long after the end of its lease a queue with this token is due."""
    return dt.timedelta() if revoked_index(token) is None else OPERATOR_PRIORITY


def _shortened(prefix: str, process: str) -> str:
    excess = len(prefix) + len(process) - _MAX_LENGTH
    if excess > 0:  # the pods of a deployment differ only at the end of their names
        kept = (len(process) - excess) // 3
        process = f"{process[:kept]}*{process[kept + excess + 1 :]}"
    return prefix + process
