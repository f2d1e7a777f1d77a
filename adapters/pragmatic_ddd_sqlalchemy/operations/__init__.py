"""Operating an outbox and durable subscribers: status, search, replay, skip and resend."""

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
from pragmatic_ddd_sqlalchemy.operations.subscriber_operations import (
    DeliveryDetail,
    DeliveryEntry,
    DeliveryOperations,
    DeliveryPage,
    SubscriberOperations,
)
from pragmatic_ddd_sqlalchemy.operations.subscriber_status import SubscriberStatus

__all__ = [
    "ActivityInterval",
    "BlockedAggregate",
    "CheckResult",
    "DatabaseChecks",
    "DeadLetterSummary",
    "DeliveryDetail",
    "DeliveryEntry",
    "DeliveryOperations",
    "DeliveryPage",
    "ErrorGroup",
    "MessageDetail",
    "MessageFilter",
    "MessagePage",
    "OutboxOperations",
    "StatusReport",
    "SubscriberOperations",
    "SubscriberStatus",
    "group_by_error",
]
