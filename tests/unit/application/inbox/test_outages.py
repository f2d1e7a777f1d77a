"""Gap policies and ``once_by_state`` while the database is unavailable."""

import contextlib
import types

import pytest

from pragmatic_ddd import AggregateRoot
from pragmatic_ddd.application.inbox import Fetch, once, once_by_state
from pragmatic_ddd.errors import InboxUnavailableError, OutboxStoreError
from pragmatic_ddd_local import InMemoryWatermarkInbox
from tests.support.inbox_stories import history, paid


class Parcel(AggregateRoot, name="test.inbox.outages.parcel"):
    pass


@pytest.mark.parametrize(
    ("is_outage", "expected"), [(True, InboxUnavailableError), (False, ConnectionError)]
)
def test_failed_gap_policy_is_an_outage_only_if_the_inbox_is_unavailable_too(is_outage, expected):
    inbox, failures = InMemoryWatermarkInbox(), []

    def handle(*arguments, **options):
        if failures and is_outage:
            raise InboxUnavailableError("connection refused")
        return inbox.handle(*arguments, **options)

    def fetch(gap):
        failures.append(gap)
        raise ConnectionError

    subscriber = once(
        types.SimpleNamespace(handle=handle), "ship", lambda *_: None, on_gap=Fetch(fetch)
    )

    with pytest.raises(expected):
        subscriber(history(2)[1])


def test_aggregate_that_cannot_be_loaded_is_an_outage():
    def get(*_):
        raise OutboxStoreError("connection refused")

    subscriber = once_by_state(
        lambda: contextlib.nullcontext(types.SimpleNamespace(get=get)),
        Parcel,
        is_applied=lambda *_: False,
        apply=lambda *_: None,
    )

    with pytest.raises(InboxUnavailableError, match="connection refused"):
        subscriber(paid())
