"""A job without a queue row has the guarantees of any other delivery."""

import attrs
import pytest

from pragmatic_ddd.errors import ClaimLostError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus
from tests.support.databases import age_rows
from tests.support.durable.committed_jobs import (
    SHIP_JOBS,
    a_job,
    claim_jobs,
    commit_jobs,
    numbers,
    send_job,
)
from tests.support.durable.service import HOUR, TABLES, on_every_database, rows, states
from tests.support.durable.store_steps import finish, request_for

_QUEUES = "SELECT claimed FROM durable_queue"


@pytest.fixture
def store(warm_store, database):
    with database.begin() as connection:
        connection.execute(TABLES.deliveries.delete())
    warm_store.register([SHIP_JOBS])
    return warm_store


@on_every_database
def test_a_success_ends_the_claim(store, database):
    commit_jobs(database, [a_job(1)])
    queues = claim_jobs(store)
    assert rows(database, _QUEUES) == []

    finish(store, queues)

    query = "SELECT status, claim_token, claim_at FROM durable_delivery"
    assert rows(database, query) == [("DONE", None, None)]


@on_every_database
def test_a_failure_is_stored_in_a_queue(store, database):
    commit_jobs(database, [a_job(1)])
    (queue,) = claim_jobs(store)

    queue.result = DeliveryResult(status=DeliveryStatus.FAILED, error="down", counted=True)
    assert not store.release([queue])

    assert states(database) == [("FAILED", 1)]
    assert rows(database, _QUEUES) == [(0,)]


@on_every_database
def test_an_expired_claim_is_taken_over_without_an_attempt(store, database):
    commit_jobs(database, [a_job(1)])
    (stale,) = claim_jobs(store)
    with database.begin() as connection:
        age_rows(connection, TABLES.deliveries, ["claim_at"], 2 * HOUR)

    (queue,) = claim_jobs(store)

    assert [(delivery.takeovers, delivery.attempts) for delivery in queue.deliveries] == [(1, 0)]
    with pytest.raises(ClaimLostError):
        store.complete(stale.deliveries)


@on_every_database
def test_the_release_of_a_finished_job_frees_the_queue_that_it_has_got(store, database):
    commit_jobs(database, [a_job(1)])
    queues = claim_jobs(store)
    send_job(store, a_job(2, key_of=1))
    assert not claim_jobs(store)

    finish(store, queues)

    assert numbers(claim_jobs(store)) == [2]


@on_every_database
def test_a_job_stays_behind_the_waiting_owner_of_its_key(store, database):
    commit_jobs(database, [a_job(1)])
    send_job(store, a_job(2, key_of=1))

    assert numbers(claim_jobs(store, limit=1)) == [1]


@on_every_database
def test_a_job_waits_for_an_earlier_one_that_has_its_key(store, database):
    send_job(store, a_job(2, key_of=1))
    queues = claim_jobs(store)
    commit_jobs(database, [a_job(1)])

    assert not claim_jobs(store)
    finish(store, queues)
    assert numbers(claim_jobs(store)) == [1]


@on_every_database
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_job_waits_for_the_running_owner_of_its_key_that_its_sender_could_not_see(
    store, database, is_renewed
):
    commit_jobs(database, [a_job(1)])
    (owner,) = claim_jobs(store)
    with database.begin() as connection:
        row = connection.execute(TABLES.deliveries.select()).one()._asdict()
        connection.execute(TABLES.deliveries.delete())
    assert not send_job(store, a_job(2, key_of=1), [request_for()])
    with database.begin() as connection:
        connection.execute(TABLES.deliveries.insert(), row)

    if is_renewed:
        store.renew([owner])
        assert owner.deadline
    assert not claim_jobs(store)

    finish(store, [owner])
    queues = claim_jobs(store)
    assert numbers(queues) == [2]
    finish(store, queues)
    assert rows(database, _QUEUES) == []


@pytest.mark.usefixtures("store")
def test_jobs_that_share_a_generated_key_in_one_commit_pass_the_sender(database):
    other = a_job(3)

    assert commit_jobs(database, [a_job(2, key_of=1), a_job(1), other]) == [other]


@on_every_database
def test_the_release_of_a_job_wakes_its_dependent(store, database):
    store.register([attrs.evolve(SHIP_JOBS, subscriber="mail", depends_on=["ship"])])
    commit_jobs(database, [a_job(1)])
    assert not claim_jobs(store, "mail", depends_on=["ship"])
    with database.begin() as connection:  # so that it does not check by itself
        age_rows(connection, TABLES.queues, ["due_at"], -HOUR)

    finish(store, claim_jobs(store))

    assert numbers(claim_jobs(store, "mail", depends_on=["ship"])) == [1]


@on_every_database
def test_only_a_later_job_with_its_key_supersedes_a_waiting_job(store, database):
    commit_jobs(database, [a_job(1), a_job(2)])
    send_job(store, a_job(3, key_of=1))

    assert sorted(numbers(claim_jobs(store, latest_only={"step"}))) == [2, 3]


@on_every_database
def test_a_running_job_is_superseded_only_after_it_has_failed(store, database):
    commit_jobs(database, [a_job(1)])
    (queue,) = claim_jobs(store)  # by a release that has no latest_only
    send_job(store, a_job(2, key_of=1))

    assert not claim_jobs(store, latest_only={"step"})
    assert states(database) == [("PENDING", 0), ("PENDING", 0)]

    queue.result = DeliveryResult(status=DeliveryStatus.RETRYING, error="down", counted=True)
    assert not store.release([queue])
    assert numbers(claim_jobs(store, latest_only={"step"})) == [2]


@on_every_database
def test_a_small_tenant_does_not_wait_for_the_jobs_of_a_large_one(store, database):
    commit_jobs(database, [a_job(number, headers={"tenant": "large"}) for number in range(1, 21)])
    commit_jobs(database, [a_job(21, headers={"tenant": "small"})])

    first_round = [numbers(claim_jobs(store, limit=1, fair_by="tenant")) for _ in range(2)]

    assert [21] in first_round
