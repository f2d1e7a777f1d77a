"""The validation and interpretation of the settings that both adapters have."""

import datetime as dt
import re
from typing import Any, Final, Protocol

import attrs
from attrs import validators

from pragmatic_ddd.application.events import Redeliveries
from pragmatic_ddd.application.events.wire_format import DEAD_LETTER_SUFFIX
from pragmatic_ddd.application.inputs.arguments import between, check_type, of_type, safe_repr
from pragmatic_ddd_rocketmq_remoting.validation import MAX_TOPIC_LENGTH

# The proxy counts every delivery against a group's retryMaxTimes, also after a clean restart, and
# then moves the message to %DLQ%<group> without notice. Consumers count attempts themselves.
GROUP_RETRY_LIMIT: Final = 1_000_000
GROUP_OPTIONS: Final = f"-o true -r {GROUP_RETRY_LIMIT}"  # for mqadmin updateSubGroup

_LOW_RETRY_LIMIT = 1000
_MAX_DURATION = dt.timedelta(minutes=10)
_MAX_GROUP_LENGTH = MAX_TOPIC_LENGTH - len(DEAD_LETTER_SUFFIX)
_GROUP = re.compile(r"([a-zA-Z0-9_-]+%)?[a-zA-Z0-9_-]+")
_NAME = re.compile(r"[a-zA-Z0-9_-]*")

is_send_timeout: Final = between(dt.timedelta(milliseconds=1), _MAX_DURATION)
is_shutdown_timeout: Final = between(dt.timedelta(), _MAX_DURATION)
is_backoff: Final = validators.and_(
    of_type(dt.timedelta), validators.gt(dt.timedelta()), validators.le(_MAX_DURATION)
)


def is_group(_: object, attribute: "attrs.Attribute[Any]", value: str | None) -> None:
    """Validate that an attrs field is ``None`` or a group name."""
    if value is None:
        return
    check_type(attribute.name, value, str)
    if not 0 < len(value) <= _MAX_GROUP_LENGTH or not _GROUP.fullmatch(value):
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: must be 1 to {_MAX_GROUP_LENGTH} letters, "
            f"digits, '_' or '-', with an optional prefix '<namespace>%'"
        )


def is_namespace(_: object, attribute: "attrs.Attribute[Any]", value: str) -> None:
    """Validate that an attrs field is a namespace, which may be empty."""
    check_type(attribute.name, value, str)
    if not _NAME.fullmatch(value):
        raise ValueError(
            f"{attribute.name} = {safe_repr(value)}: must contain only letters, digits, '_' or '-'"
        )


def retry_limit_problem(group: str, retries: int) -> str | None:
    """Describe the risk of a gRPC group's ``retryMaxTimes``, if restarts could reach it."""
    if retries >= _LOW_RETRY_LIMIT:
        return None
    return (
        f"consumer group {group} has retryMaxTimes={retries}: if consumers restart more often "
        f"while an event waits, the proxy moves it to %DLQ%{group} and later events overtake it"
    )


class _RetrySettings(Protocol):
    @property
    def max_reconsume_times(self) -> int: ...
    @property
    def reconsume_backoff_base(self) -> dt.timedelta: ...
    @property
    def reconsume_backoff_cap(self) -> dt.timedelta: ...


def redeliveries_of(config: _RetrySettings) -> Redeliveries:
    """Return the attempt limit and backoff of a consumer."""
    return Redeliveries(
        max_attempts=config.max_reconsume_times + 1,
        first_pause=config.reconsume_backoff_base,
        longest_pause=config.reconsume_backoff_cap,
    )
