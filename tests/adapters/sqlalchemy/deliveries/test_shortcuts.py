"""A request that sets a field which a shortcut does not list takes the general path."""

import attrs
import pytest

from pragmatic_ddd.ports.deliveries import ClaimRequest
from pragmatic_ddd_sqlalchemy.deliveries.appending import Appender
from pragmatic_ddd_sqlalchemy.deliveries.claims import Claimer
from tests.support.durable.service import on_postgresql, on_servers
from tests.support.durable.store_steps import events, labels

with_and_without_option = pytest.mark.parametrize(
    ("priority", "is_general"), [(None, False), (0, True)]
)


@attrs.frozen(kw_only=True)
class RequestWithNewOption(ClaimRequest):
    priority: int | None = None


def a_request(priority):
    return RequestWithNewOption(
        subscriber="ship", dependencies={"step": ()}, limit=10, priority=priority
    )


def record_calls(monkeypatch, cls, name):
    calls = []
    method = getattr(cls, name)

    def record(*arguments):
        calls.append(arguments)
        return method(*arguments)

    monkeypatch.setattr(cls, name, record)
    return calls


@on_postgresql
@with_and_without_option
def test_a_claim_with_a_new_option_takes_the_general_path(
    new_store, engine, monkeypatch, priority, is_general
):
    store = new_store(engine)
    store.store(events("a1"))
    calls = record_calls(monkeypatch, Claimer, "claim")

    (claim,) = store.claim([a_request(priority)])

    assert labels(claim.queues) == "a1"
    assert bool(calls) is is_general


@on_servers
@with_and_without_option
def test_a_store_with_a_new_option_takes_the_general_path(
    new_store, engine, monkeypatch, priority, is_general
):
    store = new_store(engine)
    store.store(events("a1"))  # reads the subscriptions
    calls = record_calls(monkeypatch, Appender, "append")

    stored = store.store_and_claim(events("b1"), [a_request(priority)])

    assert labels(stored.queues) == "b1"
    assert bool(calls) is is_general
