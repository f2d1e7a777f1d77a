"""The shortcuts for deliveries on MySQL and MariaDB (ADR 0039)."""

from pragmatic_ddd_sqlalchemy.backends.interfaces.shortcuts import (
    DeliveryShortcuts,
    Shortcuts,
    StoreParts,
)
from pragmatic_ddd_sqlalchemy.backends.mysql.drained_queues import DrainedQueues
from pragmatic_ddd_sqlalchemy.backends.mysql.finished_calls import FinishedCalls
from pragmatic_ddd_sqlalchemy.backends.mysql.single_event import SingleEventInsert


def _for_store(parts: StoreParts) -> DeliveryShortcuts:
    return DeliveryShortcuts(
        store_in_transaction=SingleEventInsert(parts.tables, parts.outbox, parts.appender),
        complete=FinishedCalls(parts.tables.deliveries),
        release=DrainedQueues(parts.tables),
    )


SHORTCUTS = Shortcuts(for_store=_for_store)
