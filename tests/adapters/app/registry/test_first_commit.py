"""A script that never starts its application still registers the subscribers of its release."""

import pytest
import sqlalchemy as sa

from tests.support.databases import user_with
from tests.support.durable.service import (
    Step,
    an_app,
    on_every_database,
    on_postgresql,
    publish,
    record,
    rows,
)
from tests.support.durable.workflow import idle
from tests.support.sqlalchemy.statements import statements_of


@pytest.fixture
def script(new_engine):
    app = an_app(new_engine())
    app.subscriber("added", event_type=Step)(lambda _: None)
    return app


@on_every_database
def test_the_previous_release_stores_a_scripts_event_for_a_new_subscriber(
    script, new_engine, database
):
    previous = an_app(new_engine())
    for app in (previous, script):
        app.subscriber("existing", event_type=Step)(lambda _: None)

    with previous:
        publish(script, "a1")
        idle(previous)

    stored_for = rows(database, "SELECT subscriber FROM durable_delivery ORDER BY 1")
    assert stored_for == [("added",), ("existing",)]


def test_the_next_commit_registers_what_was_rolled_back(script, database):
    def fail(_connection):
        raise ConnectionError

    with script.session() as session:
        record(script, session, "a1")
        sa.event.listen(session.connection(), "commit", fail)
        with pytest.raises(ConnectionError):
            session.commit()
    script.engine.dispose()
    assert rows(database, "SELECT subscriber FROM durable_subscription") == []

    publish(script, "a1")

    assert rows(database, "SELECT subscriber FROM durable_subscription") == [("added",)]


def test_later_commits_do_not_read_the_subscriptions(script):
    publish(script, "a1")
    publish(script, "a2")

    with statements_of(script.engine) as statements:
        publish(script, "a3")

    assert "durable_subscription" not in str(statements)


@on_postgresql
def test_a_script_that_may_only_use_the_outbox_still_commits(database, new_engine):
    with user_with(database, "ALL ON outbox_message") as url:
        script = an_app(new_engine(url, poolclass=sa.NullPool))
        script.subscriber("added", event_type=Step)(lambda _: None)
        publish(script, "a1")

    assert len(rows(database, "SELECT id FROM outbox_message")) == 1
