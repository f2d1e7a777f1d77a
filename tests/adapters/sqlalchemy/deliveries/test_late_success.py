"""A call that succeeds after its claim was taken over counts, unless that could reorder events."""

import ctypes

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_app import Job, enqueue
from pragmatic_ddd_sqlalchemy.durable import claim_tokens
from tests.support.durable.service import (
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    pass_time,
    publish,
    rows,
    states,
)
from tests.support.durable.store_steps import claim, events
from tests.support.waiting import eventually


class Solve(Job, name="durable.solve"):
    pass


@pytest.fixture
def store(new_store, engine):
    return new_store(engine)


@pytest.fixture
def claims(store, database):
    """A stale claim on one delivery, and the claim that has taken over from it."""
    store.store(events("a1"))
    (stale,) = claim(store)
    pass_time(database)
    (current,) = claim(store) or claim(store)
    return stale, current


@pytest.mark.parametrize(
    ("key", "options", "takes_session", "expected_calls"),
    [
        ({}, {}, False, 1),
        ({"aggregate_id": "a"}, {"ordered": False}, False, 1),
        ({"aggregate_id": "a"}, {}, False, 2),
        ({}, {}, True, 2),
    ],
    ids=["no key", "unordered", "key", "session"],
)
def test_a_late_success_counts_only_without_an_order_and_a_session(
    new_engine, database, *, key, options, takes_session, expected_calls
):
    app = an_app(new_engine(), events=[Solve])
    calls = []

    def solve(job: Solve):
        calls.append(job)
        change(database, TABLES.deliveries, takeovers=1)

    def solve_with_session(job: Solve, session: Session):
        solve(job)

    app.subscriber("solver", **options)(solve_with_session if takes_session else solve)
    with app:
        with app.session() as session, session.begin():
            enqueue(session, Solve(**key))
        eventually(lambda: states(database) == [("DONE", 0)])
    assert len(calls) == expected_calls


@on_every_database
def test_the_new_owner_finds_a_late_success(store, database, claims):
    stale, current = claims
    assert store.complete_late(stale.deliveries) == stale.deliveries
    assert not store.is_any_done(current.deliveries), "it would look like an early commit"
    assert store.complete_late(current.deliveries) == current.deliveries
    store.release([current])
    assert states(database) == [("DONE", 0)]
    assert rows(database, "SELECT * FROM durable_queue") == []


@on_every_database
def test_a_late_success_replaces_a_dead_letter(store, database, claims):
    stale, current = claims
    current.result = DeliveryResult(status=DeliveryStatus.FAILED, counted=True)
    store.release([current])
    store.complete_late(stale.deliveries)
    assert states(database) == [("DONE", 1)]
    assert rows(database, "SELECT * FROM durable_queue") == []


@on_every_database
@pytest.mark.parametrize("obstacle", ["skipped", "being skipped", "reused id"])
def test_a_late_success_yields(store, database, claims, obstacle):
    stale, current = claims
    if obstacle == "skipped":
        change(database, TABLES.deliveries, status="SKIPPED", seq=sa.null())
    elif obstacle == "being skipped":
        token = claim_tokens.revoked_token(current.claim_token, 0)
        change(database, TABLES.queues, claim_token=token)
    else:
        change(database, TABLES.deliveries, message_id="another")
    assert not store.complete_late(stale.deliveries)
    assert not states(database, "status = 'DONE'")


@pytest.mark.slow
def test_a_stall_is_logged_with_the_setting(new_engine, database, caplog):
    app = an_app(new_engine(), {"durable.lease": "1s"})
    app.subscriber("solver", event_type=Step)(lambda _: ctypes.PyDLL(None).usleep(1_300_000))
    with app:
        publish(app, "a1")
        eventually(lambda: "raise durable.lease from 1 s" in caplog.text)
        eventually(lambda: states(database) == [("DONE", 0)])
    assert "of subscriber 'solver'" in caplog.text
