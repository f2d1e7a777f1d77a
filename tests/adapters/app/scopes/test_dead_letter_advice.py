"""The log and ``doctor`` say that later events wait for a dead letter only if they do."""

import datetime as dt

import pytest
from sqlalchemy import orm

from pragmatic_ddd_app import Retry, enqueue
from tests.adapters.app.scopes.host import Write, sync_only


@sync_only
@pytest.mark.parametrize(
    ("key", "ordered", "blocks"),
    [({}, True, False), ({"aggregate_id": "a"}, False, False), ({"aggregate_id": "a"}, True, True)],
)
def test_only_a_blocking_dead_letter_is_reported_as_blocking(host, caplog, key, ordered, blocks):
    handled = []

    @host.router.subscriber("write", retry=Retry(attempts=1), ordered=ordered)
    def write(job: Write):
        if job.text == "first":
            raise ValueError
        handled.append(job)

    app = host.create()
    with app, orm.Session(host.engine) as session:
        enqueue(session, Write(text="first", **key))
        enqueue(session, Write(text="second", **key))
        session.commit()
        app.wait_until_idle(dt.timedelta(minutes=1))

    assert (handled == []) is blocks
    assert "dead-lettered it" in caplog.text
    assert ("later events" in caplog.text) is blocks
    (advice,) = [finding.fix for finding in app.diagnose() if "replay" in finding.fix]
    assert ("later events" in advice) is blocks
