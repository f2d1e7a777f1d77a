"""Jobs without a key, for tests that call the delivery store directly."""

import attrs

from pragmatic_ddd.domain.events import default_job_key
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd_sqlalchemy import outbox_table
from pragmatic_ddd_sqlalchemy.deliveries.job_insert import JobInsert
from tests.support.durable.service import GROUP, TABLES, Base
from tests.support.durable.store_steps import SHIP, request_for

SHIP_JOBS = attrs.evolve(SHIP, is_job=True)


def a_job(number, *, key_of=None, **fields):
    """Its id is a UUIDv7 from the future, because a job with an old id passes the sender."""
    return OutboxMessage(
        message_id=_id_of(number),
        aggregate_type=SHIP.event_type,
        aggregate_id=default_job_key(_id_of(key_of or number)),
        aggregate_version=None,
        event_type=SHIP.event_type,
        payload=b"{}",
        **fields,
    )


def commit_jobs(engine, jobs):
    """Run a business transaction, and return the jobs that it has stored."""
    insert = JobInsert(engine, outbox_table(Base.metadata), TABLES, GROUP)
    with engine.connect() as connection:
        insert.verify(connection)
    with engine.begin() as connection:
        stored = insert.store(connection, jobs, {SHIP.event_type: ()})
    return [] if stored is None else stored.messages


def send_job(store, job, requests=()):
    """Store a job as a sender does, and return what it has claimed on insert."""
    return store.store_and_claim([ReceivedEvent(message=job)], requests).queues


def claim_jobs(store, subscriber="ship", *, limit=1000, depends_on=(), **fields):
    """Claim as the scheduler does, which asks again at once if the store says so."""
    request = request_for(subscriber, limit=limit, depends_on=depends_on)
    for _ in range(50):
        (response,) = store.claim([attrs.evolve(request, runs_jobs=True, **fields)])
        if response.queues or response.next_in is None or response.next_in:
            return response.queues
    raise AssertionError("the claims make no progress")


def numbers(queues):
    deliveries = (delivery for queue in queues for delivery in queue.deliveries)
    return [int(delivery.message.message_id[-12:]) for delivery in deliveries]


def _id_of(number):
    return f"0fff0000-0000-7000-8000-{number:012}"
