"""After a deadlock, a handler runs again without what its failed call has changed."""

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import Job, MessageContext, enqueue
from tests.adapters.app.scopes.host import Note, Write, sync_only
from tests.support.databases import EVERY_DATABASE

pytestmark = [sync_only, pytest.mark.parametrize("url", EVERY_DATABASE[1:2], indirect=True)]

DEADLOCK = sa.text("DO $$ BEGIN RAISE EXCEPTION USING ERRCODE = 'deadlock_detected'; END $$")


class WriteAll(Job, name="scopes.write-all"):
    texts: list[str]


def test_it_gets_the_event_as_it_is_stored(host):
    attempts = []

    @host.task
    def start(job: Write, session: orm.Session):
        enqueue(session, WriteAll(texts=["first", "second"]))

    @host.task
    def write_all(job: WriteAll, session: orm.Session, context: MessageContext):
        attempts.append(context.attempt)
        while job.texts:
            session.add(Note(text=job.texts.pop()))
        if len(attempts) == 1:
            session.execute(DEADLOCK)

    assert host.deliver() == []
    assert (host.notes(), attempts) == (["first", "second"], [1, 1])


def test_it_does_not_commit_the_leftovers_of_the_failed_call(host):
    calls = []

    @host.task
    def write(job: Write, session: orm.Session):
        calls.append(1)
        host.session.add(Note(text=f"call {len(calls)}"))
        if len(calls) == 1:
            session.execute(DEADLOCK)
        host.session.commit()

    assert host.deliver() == []
    assert host.notes() == ["call 2"]
