import json

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from tests.adapters.sqlalchemy.read_models.journal import (
    ARCHIVE,
    OUTBOX,
    STATES,
    TABLES,
    Note,
    a_loader,
    add_note,
    archive,
    run,
    service,
    store_live,
)
from tests.support.durable.service import Echo, Step, change, notes, on_every_database


def delete(database, table, *where):
    with database.begin() as connection:
        connection.execute(sa.delete(table).where(*where))


def is_requested(app):
    return app.read_models.status("journal").phase == "LOADING"


@on_every_database
def test_missing_event_is_refused_unless_partial(database, app):
    run(app, "a1 b1")
    delete(database, OUTBOX, OUTBOX.c.aggregate_id == "b")

    with pytest.raises(SubscriptionError, match=r"1 received event.* rebuild journal --partial"):
        app.read_models.rebuild("journal")
    assert not is_requested(app)
    app.read_models.rebuild("journal", partial=True)
    run(app)

    assert notes(database) == ["a1"]


def test_first_load_notices_an_event_that_another_subscriber_has_seen(
    database, new_engine, app, transactions
):
    run(service(new_engine(), handler=None), "a1")
    delete(database, OUTBOX)
    store_live(app)

    with pytest.raises(SubscriptionError, match="the history is incomplete"):
        a_loader(app, transactions).run()


def test_pruned_archive_is_noticed_after_the_deliveries_are_purged(database, app):
    store_live(app, "a1 a2")
    run(app)
    archive(app)
    delete(database, TABLES.deliveries)
    delete(database, ARCHIVE, ARCHIVE.c.id == 1)

    plan = app.read_models.rebuild("journal", partial=True, dry_run=True)

    assert "with which the previous load began" in plan.gaps[0]
    assert "the oldest stored event has the row id 2" in plan.warnings[0]


@pytest.mark.parametrize(
    ("values", "problem"),
    [({"status": "FAILED"}, "dead letter in the outbox"), ({"payload": "{}"}, "need an upcaster")],
)
def test_unusable_event_is_refused(database, app, values, problem):
    run(app, "a1")
    change(database, OUTBOX, **values)

    with pytest.raises(SubscriptionError, match=problem):
        app.read_models.rebuild("journal")

    assert not is_requested(app)


@pytest.mark.parametrize(
    ("is_changed", "values", "warning"),
    [
        (OUTBOX.c.id == 3, {"event_type": "former.name"}, "does not know: former.name"),
        (sa.true(), {"aggregate_version": 9 - OUTBOX.c.id}, "the version of order a decreases"),
    ],
)
def test_doubtful_history_is_a_warning(database, app, is_changed, values, warning):
    run(app, "a1 a2")
    assert app.read_models.rebuild("journal", dry_run=True).warnings == ()
    run(app, "a3", Echo)
    change(database, OUTBOX, is_changed, **values)

    [found] = app.read_models.rebuild("journal", dry_run=True).warnings

    assert warning in found


def test_code_must_match_the_deployed_read_model(new_engine, app):
    run(app)
    wider = service(new_engine(), event_type=Step | Echo)

    with pytest.raises(SubscriptionError, match="deploy it first"):
        wider.read_models.rebuild("journal")
    run(wider)
    with pytest.raises(SubscriptionError, match=r"remove journal --event-type durable\.echo"):
        app.read_models.rebuild("journal")


def test_command_changes_nothing_without_a_confirmation(app, command):
    run(app, "a1 a2")

    dry_run = command("subscribers rebuild journal --dry-run")
    declined = command("subscribers rebuild journal", typed="n\n")
    other = command("subscribers rebuild mail --yes")

    assert dry_run.out.startswith("would delete 2 rows of notes, and apply 2 events since 20")
    assert dry_run.out.endswith("with row id 1\n")
    assert "delete 2 rows of notes" in declined.out + declined.err
    assert (dry_run.code, declined.code, bool(other.code)) == (0, 1, True)
    assert "read models are: journal" in other.err
    assert not is_requested(app)


def test_command_waits_until_the_events_are_applied(database, new_engine, app, command):
    run(app, "a1 a2")
    change(database, Note.__table__, label="wrong")

    with service(new_engine()):
        result = command("subscribers rebuild journal --yes --json")
        assert notes(database) == ["a1", "a2"]

    report = json.loads(result.out)
    assert (report["finished"], report["rows"]) == (True, {"notes": 2})
    assert report["history_start"] == report["oldest"]


def test_event_that_was_renamed_without_an_alias_is_refused(database, app):
    run(app, "a1")
    change(database, OUTBOX, event_type="former.name")
    change(database, STATES, event_types='["former.name"]')

    with pytest.raises(SubscriptionError, match=r"former\.name, which is no longer an event name"):
        app.read_models.rebuild("journal")


@on_every_database
def test_missing_migration_is_refused_and_reported(new_engine, app):
    run(app)
    metadata = sa.MetaData()
    tables = [sa.Table(name, metadata, sa.Column("added", sa.Integer)) for name in ("notes", "new")]
    changed = service(new_engine(), handler=None)
    changed.read_model("journal", tables=tables)(add_note)

    with pytest.raises(SubscriptionError, match=r"lacks column notes\.added, table new: apply"):
        changed.read_models.rebuild("journal")

    errors = [finding.problem for finding in changed.diagnose() if finding.severity == "error"]
    changed.store.close()
    assert errors == ["the database lacks column notes.added, table new of read model journal"]
