"""Operating an outbox: status, activity, search, replay, skip and resend."""

from pragmatic_ddd_sqlalchemy.operations.activity import ActivityInterval
from pragmatic_ddd_sqlalchemy.operations.checks import CheckResult, DatabaseChecks
from pragmatic_ddd_sqlalchemy.operations.error_groups import (
    DeadLetterSummary,
    ErrorGroup,
    group_by_error,
)
from pragmatic_ddd_sqlalchemy.operations.filters import MessageFilter
from pragmatic_ddd_sqlalchemy.operations.outbox_operations import (
    MessageDetail,
    MessagePage,
    OutboxOperations,
)
from pragmatic_ddd_sqlalchemy.operations.status import BlockedAggregate, StatusReport

__all__ = [
    "ActivityInterval",
    "BlockedAggregate",
    "CheckResult",
    "DatabaseChecks",
    "DeadLetterSummary",
    "ErrorGroup",
    "MessageDetail",
    "MessageFilter",
    "MessagePage",
    "OutboxOperations",
    "StatusReport",
    "group_by_error",
]
