"""Loads the aggregates that a command returns, while its transaction is still open."""

from collections.abc import Sequence

import attrs
from sqlalchemy.orm import Session

from pragmatic_ddd.domain import AggregateRoot
from pragmatic_ddd_sqlalchemy.session.state.savepoints import FrameStack
from pragmatic_ddd_sqlalchemy.session.structure.loading import load_whole


@attrs.define(eq=False)
class ReturnedAggregates:
    """The aggregates that must stay readable after a transaction's commit."""

    aggregates: Sequence[AggregateRoot] = ()


def load_returned(session: Session, stack: FrameStack) -> None:
    """Load them completely."""
    if ReturnedAggregates in stack.parts:
        for aggregate in stack.parts[ReturnedAggregates].aggregates:
            load_whole(session, aggregate)
