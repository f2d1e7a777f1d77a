"""The jobs, cancellations and removals of a release keep their meaning."""

import datetime as dt

import pytest

from tests.compat.brokers import eventually
from tests.compat.database import restored
from tests.compat.jobs import REASON, Office
from tests.compat.sample import released, releases_since
from tests.support.databases import EVERY_DATABASE

pytestmark = [
    pytest.mark.parametrize("database", EVERY_DATABASE),
    pytest.mark.parametrize("release", releases_since("1.0.0rc3")),
]


@pytest.fixture
def snapshot(release, database):
    return released(release, database)


@pytest.fixture
def office(snapshot, database):
    with restored(database, snapshot["ddl"], snapshot["job_rows"]) as url:
        office = Office(url)
        office.app.migrate()
        yield office
        office.app.store.close()


def test_released_jobs_run_once_unless_they_were_cancelled(office):
    with office.app as app:
        eventually(lambda: len(office.mailed) == 2)
        assert app.wait_until_idle(dt.timedelta(seconds=60))

    assert sorted(office.mailed) == ["retrying", "waiting"]


def test_a_released_cancellation_keeps_its_reason(office, snapshot):
    [row] = snapshot["job_rows"]["durable_cancellation"]

    cancelled = office.app.timers.find_cancelled(row["message_id"])

    assert REASON in cancelled.entry.last_error


def test_a_resend_leaves_out_the_job_of_a_released_removal(office):
    assert office.app.operations.resend(since=dt.datetime(2019, 1, 1, tzinfo=dt.UTC)) == 0
