"""Tenants take turns with ``fair_by``. In a label, the letter is the tenant."""

import itertools
import threading

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from pragmatic_ddd_app import Job, Router, enqueue
from pragmatic_ddd_sqlalchemy.deliveries import claims, fairness
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.durable.service import (
    GROUP,
    HOUR,
    PATIENCE,
    TABLES,
    an_app,
    change,
    on_every_database,
    on_servers,
    rows,
)
from tests.support.durable.sqlite_clock import wait_for_next_millisecond
from tests.support.durable.store_steps import (
    MAIL,
    SHIP,
    claim,
    events,
    finish,
    labels,
    request_for,
)
from tests.support.sqlalchemy.statements import statements_of
from tests.support.waiting import eventually


class Send(Job, name="fairness.send"):
    label: str


@pytest.fixture
def store(new_store, engine):
    return new_store(engine)


@pytest.fixture
def app(app):
    """An application for operators. It is never started, so no shutdown closes its pool."""
    yield app
    app.store.close()


def numbered(tenant, count, start=1):
    return " ".join(f"{tenant}{number}" for number in range(start, start + count))


def add(store, labels, **fields):
    """Store events, by default each for an aggregate of its own. The next call's are newer."""
    store.store(
        [
            event
            for label in labels.split()
            for event in events(
                label, **{"aggregate_id": label, "headers": {"tenant": label[0]}} | fields
            )
        ]
    )
    wait_for_next_millisecond()


def fair_request(*, latest_only=(), **options):
    request = request_for(**{"limit": 1} | options)
    return attrs.evolve(request, fair_by="tenant", latest_only=latest_only)


def next_claim(store, **options):
    """Claim as the scheduler does, which asks again at once if the store says so."""
    for _ in range(50):
        (response,) = store.claim([fair_request(**options)])
        if response.queues or response.next_in is None or response.next_in:
            return response.queues
    pytest.fail("the claims make no progress")


def handle(store, count, **options):
    handled = []
    for _ in range(count):
        queues = next_claim(store, **options)
        handled += labels(queues).split()
        finish(store, queues)
    return " ".join(handled)


@on_every_database
def test_tenants_take_turns_whichever_process_has_stored_their_events(store, new_store, engine):
    other_process = new_store(engine)
    add(other_process, "a1 a2 a3 a4 a5 b1 b2")
    assert handle(store, 3) == "a1 b1 a2"

    add(other_process, "a6 c1 c2")

    assert handle(store, 7) == "b2 c1 a3 c2 a4 a5 a6"


def test_a_tenant_that_is_alone_gets_all_workers(store):
    add(store, numbered("a", 5))

    assert labels(next_claim(store, limit=4)) == "a1 a2 a3 a4"


def test_events_without_the_header_share_one_turn(store):
    add(store, "x1 y1 z1", headers={})
    add(store, "a1 a2")

    assert handle(store, 5) == "x1 a1 y1 a2 z1"


def test_the_events_of_an_aggregate_keep_their_order_across_tenants(store):
    add(store, "a1 a2")
    add(store, "a3 b4", aggregate_id="shared")

    assert handle(store, 4) == "a1 a2 a3 b4"


def test_a_tenant_does_not_wait_for_its_place_in_a_line_that_has_ended(store, new_store, engine):
    add(store, numbered("a", 8))
    handle(store, 8)
    other_process = new_store(engine)
    add(store, numbered("b", 10))
    handle(other_process, 1)

    add(store, "a9")

    assert "a9" in handle(store, 3)


@on_every_database
def test_a_claim_that_is_released_without_a_call_keeps_its_turn(store):
    add(store, "a1 a2 a3 b1 b2 b3")
    for _ in range(2):
        store.release(next_claim(store, limit=3))

    assert handle(store, 6) == "a1 b1 a2 b2 a3 b3"


def test_a_claim_that_is_released_again_stays_ahead_of_later_ones(store):
    add(store, "a1 a2 b1")
    store.release(next_claim(store, limit=2))
    store.release(next_claim(store))

    assert handle(store, 3) == "a1 b1 a2"


def test_an_old_claim_that_is_released_does_not_put_an_import_first(store):
    add(store, numbered("a", 12))
    old_claim = next_claim(store)
    handle(store, 8)
    store.release(old_claim)

    add(store, numbered("b", 8))

    assert handle(store, 4) == "a1 a10 b1 a11"


def fail(store, queues, status):
    queues[0].result = DeliveryResult(status=status, counted=True)
    store.release(queues)


@on_every_database
@pytest.mark.parametrize("tenant", ["a", "b"])
@pytest.mark.parametrize("setback", ["retry", "replay", "expired lease"])
def test_no_event_starves_behind_a_backlog_that_never_empties(
    transactions, app, database, setback, tenant
):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR)
    store.register([SHIP])
    label = f"{tenant}99"
    add(store, label)
    queues = next_claim(store)
    add(store, numbered("a", 6))
    handle(store, 1)
    if setback == "retry":
        fail(store, queues, DeliveryStatus.RETRYING)
    elif setback == "replay":
        fail(store, queues, DeliveryStatus.FAILED)
        app.subscribers.named("ship").replay([label])
    else:
        stored_at = sa.select(sa.func.min(TABLES.deliveries.c.created_at)).scalar_subquery()
        change(database, TABLES.queues, TABLES.queues.c.claimed > 0, due_at=stored_at)

    handled = []
    while label not in handled and len(handled) < 10:
        handled.append(handle(store, 1))
        add(store, numbered("a", 2, start=10 + 2 * len(handled)))

    own_backlog = 5 if tenant == "a" else 1
    takeover = 1 if setback == "expired lease" else 0  # it joins the line in the next claim
    assert handled.index(label) <= own_backlog + takeover


def test_no_call_starts_before_a_large_backlog_is_in_line(store, monkeypatch):
    monkeypatch.setattr(claims, "STEP_QUEUES", 4)
    add(store, f"{numbered('a', 20)} b1")

    assert handle(store, 3) == "a1 b1 a2"


def test_calls_continue_while_events_arrive_faster_than_they_are_put_in_line(
    transactions, monkeypatch
):
    monkeypatch.setattr(claims, "STEP_QUEUES", 2)
    hours = itertools.count()
    store = SqlAlchemyDeliveryStore(
        transactions, TABLES, "shop", HOUR, clock=lambda now: now + next(hours) * HOUR
    )
    store.register([SHIP])
    add(store, numbered("a", 20))

    responses = [store.claim([fair_request()])[0] for _ in range(2)]

    assert [labels(response.queues) for response in responses] == ["", "a1"]


def test_a_process_remembers_a_bounded_number_of_tenants(store, monkeypatch):
    monkeypatch.setattr(fairness, "_MAX_REMEMBERED_TENANTS", 3)
    add(store, "a1 b1 c1 d1 e1 f1")

    assert handle(store, 6) == "a1 b1 c1 d1 e1 f1"
    assert len(store._claimer._lines._last_places) == 3


def test_a_queue_that_no_worker_takes_does_not_hold_the_front(store):
    store.register([attrs.evolve(SHIP, event_type="retired")])
    add(store, "r1 r2", event_type="retired")
    handle(store, 1, event_type="retired")
    add(store, numbered("a", 12))
    handle(store, 8)

    add(store, numbered("b", 8))

    assert handle(store, 3) == "a9 b1 a10"


def test_a_queue_keeps_its_place_when_a_dependency_finishes_its_next_event(store):
    store.register([attrs.evolve(SHIP, depends_on=["mail"]), MAIL])
    add(store, "a1")
    add(store, "a2", aggregate_id="busy")
    add(store, "a3 a4")
    finish(store, claim(store, "mail"))
    assert handle(store, 1, depends_on=["mail"]) == "a1"

    add(store, "a5", aggregate_id="busy")
    finish(store, claim(store, "mail"))

    assert handle(store, 4, depends_on=["mail"]) == "a2 a3 a4 a5"


def test_a_queue_keeps_its_place_while_its_events_are_superseded(store, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd_sqlalchemy.deliveries.superseding._STEP_DELIVERIES", 3)
    add(store, numbered("a", 6), aggregate_id="busy")
    add(store, "a7 a8")

    assert handle(store, 3, latest_only=["step"]) == "a6 a7 a8"


def test_a_queue_whose_next_event_is_delayed_leaves_the_line(transactions, app):
    store = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR)
    store.register([SHIP])
    add(store, "a1")
    add(store, "a2", aggregate_id="shared")
    store.register([attrs.evolve(SHIP, delay=HOUR)])
    add(store, "a3", aggregate_id="shared")
    handle(store, 1)

    app.subscribers.named("ship").skip(["a2"], reason="not needed", by="test")

    assert handle(store, 2) == ""


@on_servers
def test_a_locked_line_is_not_started_again(store, database):
    add(store, numbered("a", 6))
    handle(store, 5)
    add(store, numbered("b", 6))
    (key,) = rows(database, "SELECT queue_key FROM durable_delivery WHERE message_id = 'a6'")[0]
    with database.begin() as other_claim:
        last_in_line = sa.select(TABLES.queues).filter_by(queue_key=key)
        other_claim.execute(last_in_line.with_for_update())
        assert handle(store, 1) == "b1"

    assert handle(store, 2) == "a6 b2"


@on_every_database
def test_only_a_fair_subscriber_sends_statements_for_fairness(warm_store, engine):
    def count_statements(request, number):
        add(warm_store, f"a{number} b{number}")
        with statements_of(engine) as statements:
            (response,) = warm_store.claim([request])
        finish(warm_store, response.queues)
        return len(statements)

    plain = min(count_statements(request_for(limit=2), number) for number in range(3))
    fair = min(count_statements(fair_request(limit=2), number) for number in range(3, 6))

    # SQLite reads before it takes the write lock, because a claim locks the whole file.
    expected = {"postgresql": (1, 12), "mysql": (7, 12), "sqlite": (9, 14)}
    assert (plain, fair) == expected[engine.dialect.name]


def test_a_delivery_keeps_its_real_due_time(store, database):
    add(store, "a1")
    stored = rows(database, "SELECT due_at FROM durable_delivery")

    store.release(next_claim(store))
    handle(store, 1)

    assert rows(database, "SELECT due_at FROM durable_delivery") == stored


@pytest.mark.parametrize(("first_headers", "warnings"), [({}, 1), ({"tenant": "acme"}, 0)])
def test_a_header_that_no_event_has_is_reported_once(store, caplog, first_headers, warnings):
    add(store, "a0", headers=first_headers)
    for tenant in "abcd":
        add(store, numbered(tenant, 60), headers={"Tenant": "acme"})
        handle(store, 1)

    assert caplog.text.count("has the header 'tenant'") == warnings


@pytest.mark.parametrize(
    ("present", "advice"),
    [
        ("TENANT", "intended, write fair_by='TENANT', which these events have"),
        ("tenant_id", "intended, write fair_by='tenant_id', which these events have"),
        ("causation-id", "intended, set the header"),
    ],
)
def test_the_warning_names_a_similar_header_and_propagate(store, caplog, present, advice):
    add(store, numbered("a", 30), headers={present: "acme"})

    handle(store, 1)

    assert advice in caplog.text
    assert "propagate=['tenant']" in caplog.text


@on_every_database
def test_a_job_waits_for_few_calls_although_the_handler_is_fast(new_engine, database):
    router = Router()
    handled = []
    is_warm = threading.Event()
    has_small_job = threading.Event()

    @router.subscriber("mail", fair_by="tenant")
    def send(job: Send) -> None:
        handled.append(job.label)
        if len(handled) == 10:
            is_warm.set()
            has_small_job.wait(PATIENCE.total_seconds())

    def store_jobs(labels):
        with app.session() as session, session.begin():
            for label in labels.split():
                enqueue(session, Send(label=label), headers={"tenant": label[0]})

    app = an_app(new_engine(), routers=[router])
    with app:
        store_jobs(numbered("a", 60))
        assert is_warm.wait(PATIENCE.total_seconds())
        store_jobs("b1")
        eventually(lambda: rows(database, "SELECT count(*) FROM durable_delivery") == [(61,)])
        has_small_job.set()
        eventually(lambda: "b1" in handled)

    assert handled.index("b1") <= 12
