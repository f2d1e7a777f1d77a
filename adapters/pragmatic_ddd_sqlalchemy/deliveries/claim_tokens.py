"""The tokens that mark claimed queues.

A token is ``random/time/host:pid``, so that operators see who holds a queue, and since when.

To skip a running delivery, an operator *revokes* the claim: the token gets the prefix ``index!``,
where ``index`` is that delivery's position in the claim. The holder sees this when it renews the
lease, ends the call, and lets the lease expire. The stored lease of a revoked claim is longer by
``OPERATOR_PRIORITY``, so that the operator gets the queue before any worker, even one of 0.3.0.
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

_MAX_LENGTH = MAX_TOKEN_LENGTH - len(f"{MAX_BATCH_SIZE - 1}!")
_KEPT_HOST_PREFIX = 14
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
    excess = len(prefix) + len(process) - _MAX_LENGTH
    if excess > 0:  # the pods of a deployment differ only at the end of their names
        process = f"{process[:_KEPT_HOST_PREFIX]}*{process[_KEPT_HOST_PREFIX + excess + 1 :]}"
    return prefix + process


def holder_of(token: str) -> Holder | None:
    """Return the holder, or ``None`` if it runs 0.3.0 or has given up the claim."""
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
