"""The warning for a command that returns a new aggregate without having added it."""

from collections.abc import Iterable

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState, Session

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.entity import id_of
from pragmatic_ddd.domain.pending import pending_state

_misuse = MisuseLog(__name__)


def seems_forgotten(aggregate: AggregateRoot, session: Session) -> bool:
    """Return whether an aggregate without events is new, and not in the session."""
    if not (_is_transient(aggregate) and aggregate.is_new):
        return False
    pending = pending_state(aggregate)
    # The unit of work reports one that has collected events. A broken rule explains the omission.
    if pending.is_untracked or pending.broken_rules:
        return False
    # session.merge() stores a copy.
    copies = [other for other in session if type(other) is type(aggregate)]
    return id_of(aggregate) not in map(id_of, copies)


def warn_if_not_stored(command: str, aggregates: Iterable[AggregateRoot]) -> None:
    """Call it after the commit, which adds the aggregates of ``work.register``."""
    for aggregate in filter(_is_transient, aggregates):
        _misuse.once("events-not-stored").warn(
            "command %r returned a new %s that is not stored, because the aggregate was never "
            "added to the unit of work: call work.add(aggregate), or return only its data",
            command,
            type(aggregate).__name__,
        )


def _is_transient(aggregate: AggregateRoot) -> bool:
    """Exclude an unmapped aggregate, which a repository can save without the unit of work."""
    state: object = sa.inspect(aggregate, raiseerr=False)
    return isinstance(state, InstanceState) and state.transient
