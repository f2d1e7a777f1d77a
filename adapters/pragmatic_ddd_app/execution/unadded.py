"""The warning for a command that returns a new aggregate without having added it."""

from collections.abc import Iterable

import sqlalchemy as sa
from sqlalchemy.orm import InstanceState

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd.domain.pending import find_pending, is_accounted_for

_misuse = MisuseLog(__name__)


def warn_if_not_added(command: str, returned: Iterable[AggregateRoot]) -> None:
    """Call it after the commit, whose listeners may still add an aggregate."""
    for aggregate in filter(_seems_forgotten, returned):
        _misuse.once("events-not-stored").warn(
            "command %r returned a new %s, but the aggregate was never added to the unit of work: "
            "call work.add(aggregate) to store it. If it is a preview, or your own SQL stores it, "
            "call aggregate.clear_work_unit_state()",
            command,
            type(aggregate).__name__,
        )


def _seems_forgotten(aggregate: AggregateRoot) -> bool:
    if is_accounted_for(aggregate) or not (_is_transient(aggregate) and aggregate.is_new):
        return False
    pending = find_pending(vars(aggregate))
    # The unit of work reports one that has collected events. A broken rule explains the omission.
    return pending is None or not (pending.is_untracked or pending.broken_rules)


def _is_transient(aggregate: AggregateRoot) -> bool:
    """Exclude an unmapped aggregate, which a repository can save without the unit of work."""
    state: object = sa.inspect(aggregate, raiseerr=False)
    return isinstance(state, InstanceState) and state.transient
