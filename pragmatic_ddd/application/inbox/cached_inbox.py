"""A cache in front of an inbox, which drops duplicates without a database query.

The inbox remains the source of truth and is used on every cache miss or cache failure. The cache is
updated only after the commit. If the process dies in between, the inbox drops the duplicate.

A first delivery costs two extra cache calls, so the cache helps only if duplicates are frequent.
"""

import datetime as dt
import time
from collections.abc import Callable

import attrs

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.inputs.arguments import implements, of_type
from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd.ports.inbox import Arrival, EventGap, Handling, IInbox, IInboxCache

_logger = get_logger(__name__)


@attrs.define(kw_only=True, eq=False)
class CachedInbox[WorkT]:
    """Checks a cache before an inbox. Cache failures are logged, not raised.

    ``Application.service`` does not need it, because its subscribers drop duplicates themselves.

    If the database loses commits, for example in a restore or a failover, the cache still reports
    those events as handled. Switch to a new cache namespace in that case.

    Attributes:
        inbox: The authoritative record of handled events.
        cache: A partial copy of that record.
        rest: How long to bypass the cache after it fails.
    """

    inbox: IInbox[WorkT] = attrs.field(validator=implements(IInbox))
    cache: IInboxCache = attrs.field(validator=implements(IInboxCache))
    rest: dt.timedelta = attrs.field(
        default=dt.timedelta(seconds=5), validator=of_type(dt.timedelta)
    )
    _bypass_until: float = attrs.field(default=0.0, init=False, repr=False)

    def handle(
        self, arrival: Arrival, handler: Callable[[WorkT], object], *, past_gap: bool = False
    ) -> Handling | EventGap:
        """Handle an event unless the cache or the inbox reports a duplicate. See ``IInbox``."""
        # The cache also holds events that a watermark dropped as late without handling them.
        if not arrival.redriven and self._is_known(arrival):
            return Handling.REPEATED
        result = self.inbox.handle(arrival, handler, past_gap=past_gap)
        if not isinstance(result, EventGap):
            self._add_to_cache(arrival)
        return result

    def _is_known(self, arrival: Arrival) -> bool:
        if self._is_bypassed():
            return False
        try:
            return self.cache.is_known(arrival.subscriber, arrival.message_id)
        except InfrastructureError as error:
            self._bypass(error)
            return False

    def _add_to_cache(self, arrival: Arrival) -> None:
        if self._is_bypassed():
            return
        try:
            self.cache.note(arrival.subscriber, arrival.message_id)
        except InfrastructureError as error:
            self._bypass(error)

    def _is_bypassed(self) -> bool:
        return time.monotonic() < self._bypass_until

    def _bypass(self, error: InfrastructureError) -> None:
        self._bypass_until = time.monotonic() + self.rest.total_seconds()
        _logger.warning("inbox cache failed and is bypassed for %s: %s", self.rest, error)
