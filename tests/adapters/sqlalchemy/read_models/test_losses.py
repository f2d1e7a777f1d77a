"""A rebuild deletes only what the history can recreate, unless the operator accepts the loss."""

import re

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from tests.adapters.sqlalchemy.read_models.journal import (
    ARCHIVE,
    OUTBOX,
    STATES,
    TABLES,
    TOTALS,
    Base,
    Note,
    a_loader,
    add_note,
    archive,
    run,
    service,
    store_live,
)
from tests.adapters.sqlalchemy.read_models.test_erased_events import erase
from tests.adapters.sqlalchemy.read_models.test_operating import findings
from tests.adapters.sqlalchemy.read_models.test_rebuilding import delete, is_requested
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import Echo, an_app, change, notes, on_every_database
from tests.support.waiting import eventually


@pytest.fixture
def former(new_engine):
    """The release in which the read model was an ordinary subscriber."""
    app = service(new_engine(), handler=None)
    app.subscriber("journal")(add_note)
    return app


def purge(database, *where):
    """Do what the retention periods do without an archive."""
    delete(database, OUTBOX, *where)
    delete(database, TABLES.deliveries)


def refusal(app):
    with pytest.raises(SubscriptionError) as refused:
        app.read_models.rebuild("journal")
    return str(refused.value)


@on_every_database
def test_converted_subscriber_keeps_rows_that_are_older_than_the_history(database, former, app):
    run(former, "a1 a2 b1")
    purge(database, OUTBOX.c.id < 3)
    run(app)

    message = refusal(app)

    assert "would delete 3 rows of notes" in message
    assert "the history starts late, at row id 3" in message
    assert not is_requested(app)
    app.read_models.rebuild("journal", partial=True)
    run(app)
    assert notes(database) == ["b1"]


def test_rows_from_before_the_first_load_are_protected_despite_a_complete_history(former, app):
    run(former, "a1")
    run(app)
    assert "has never been loaded" in refusal(app)

    app.read_models.rebuild("journal", partial=True)
    run(app)

    assert app.read_models.rebuild("journal").gaps == ()


@pytest.mark.parametrize(
    ("deleted_ids", "reason"),
    [
        ([1, 2, 3], "none of the read model's events. The history is empty"),
        ([2, 3], "none of the read model's events. The history starts at 20"),
        ([1], "the history starts late, at row id 2"),
    ],
)
def test_read_model_from_the_first_day_is_protected_from_a_trimmed_archive(
    database, app, deleted_ids, reason
):
    run(app)
    run(app, "a0", Echo)
    run(app, "a1 a2")
    archive(app)
    delete(database, TABLES.deliveries)
    plan = app.read_models.rebuild("journal", dry_run=True)
    assert (plan.rows, plan.gaps, plan.warnings) == ({"notes": 2}, (), ())

    delete(database, ARCHIVE, ARCHIVE.c.id.in_(deleted_ids))

    assert reason in refusal(app)


def test_history_that_was_trimmed_after_its_first_event_is_noticed(database, app):
    store_live(app, "a1 a2 a3")
    run(app)

    purge(database, OUTBOX.c.id == 2)

    assert "applied 3 event(s), but the history has only 2" in refusal(app)


def test_events_of_the_previous_load_count_in_the_outbox_and_in_the_archive(app):
    store_live(app, "a1")
    archive(app)
    store_live(app, "a2")
    run(app)

    assert app.read_models.rebuild("journal", dry_run=True).gaps == ()


def test_events_of_an_unfinished_load_are_not_taken_for_those_of_the_previous_one(database, app):
    run(app, "a1")
    change(database, STATES, phase="LOADING", events=5)

    assert app.read_models.rebuild("journal", dry_run=True).gaps == ()


def test_an_empty_table_does_not_end_the_protection_of_the_others(new_engine, former):
    run(former, "a1")
    converted = service(new_engine(), handler=None)
    converted.read_model("journal", tables=[Note, TOTALS])(add_note)
    run(converted)

    assert "would delete 1 row of notes, 0 rows of totals" in refusal(converted)


def test_late_history_needs_no_flag_while_the_tables_are_empty(database, former, app):
    run(former, "a1 a2")
    purge(database, OUTBOX.c.id == 1)
    delete(database, Note.__table__)
    run(app)

    assert app.read_models.rebuild("journal").first_row_id == 2
    run(app)

    assert notes(database) == ["a2"]
    assert "at row id 2, as it did for the previous load" in refusal(app)


def test_worker_keeps_the_rows_if_the_history_is_trimmed_after_the_request(
    database, app, transactions
):
    run(app)
    run(app, "a1 a2")
    app.read_models.rebuild("journal")
    purge(database, OUTBOX.c.id == 1)

    with pytest.raises(SubscriptionError, match="the history starts late"):
        a_loader(app, transactions).run()

    assert notes(database) == ["a1", "a2"]


@pytest.mark.parametrize("database", EVERY_DATABASE[2:], indirect=True)
@pytest.mark.parametrize(("first_id", "starts_late"), [(3, False), (4, True)])
def test_first_id_of_a_cluster_may_be_as_high_as_the_increment(
    database, new_engine, first_id, starts_late
):
    app = service(new_engine(connect_args={"init_command": "SET auto_increment_increment = 3"}))
    store_live(app, "a1")
    change(database, OUTBOX, id=first_id)
    run(app)

    plan = app.read_models.rebuild("journal", partial=True, dry_run=True)

    assert bool(plan.gaps) is starts_late
    assert app.read_models.status("journal").may_lack_events is starts_late
    app.store.close()


def test_erased_events_are_counted_and_cause_no_refusal(app):
    run(app, "a1 a2")
    erase(app, "a")

    plan = app.read_models.rebuild("journal")

    [warning] = plan.warnings
    assert warning.startswith("2 erased event(s) are left out")
    assert (plan.events, plan.gaps) == (0, ())


def test_plan_shows_the_rows_of_a_table_that_was_listed_later(database, new_engine, app):
    run(app, "a1")
    with database.begin() as connection:
        connection.execute(sa.insert(TOTALS), [{"amount": 5}, {"amount": 7}])
    wider = service(new_engine(), handler=None)
    wider.read_model("journal", tables=[Note, TOTALS])(add_note)

    plan = wider.read_models.rebuild("journal", dry_run=True)

    assert plan.rows == {"notes": 1, "totals": 2}
    [warning] = plan.warnings
    assert "table totals has 2 rows, but the history has only 1 event" in warning


@pytest.mark.parametrize("is_converted", [True, False])
def test_advised_commands_delete_nothing(database, former, app, command, is_converted):
    run(former, "a1 a2")
    purge(database, OUTBOX.c.id == 1)
    if not is_converted:
        delete(database, TABLES.subscriptions)
    store_live(app)
    with app:
        eventually(lambda: is_converted or app.read_models.status("journal").error)
        advice = re.findall(r"`pragmatic-ddd (subscribers rebuild [^`]*)`", findings(app))

    results = [command(f"{words} --yes") for words in advice]

    assert results
    assert all("would delete 2 rows of notes" in result.err for result in results)
    assert notes(database) == ["a1", "a2"]


@on_every_database
def test_doctor_finds_an_archived_event_whose_name_was_dropped(database, new_engine, app):
    run(app, "a1")
    archive(app)
    change(database, ARCHIVE, event_type="former.name")
    settings = {"durable.served-elsewhere": "former.name"}
    accepting = an_app(new_engine(), settings, metadata=Base.metadata, archive=True)
    accepting.read_model("journal", tables=[Note])(add_note)
    without_read_model = service(new_engine(), handler=None)

    assert "this code does not know: former.name" in findings(app)
    assert "former.name" not in findings(accepting)
    assert "former.name" not in findings(without_read_model)


def test_erased_events_under_a_dropped_name_are_not_reported(database, app):
    run(app, "a1")
    erase(app, "a")
    change(database, OUTBOX, event_type="former.name")

    assert "former.name" not in findings(app)


def test_many_missing_row_ids_are_a_warning(database, app):
    run(app)
    run(app, "a1 a2")

    change(database, OUTBOX, OUTBOX.c.id == 2, id=24)

    [warning] = app.read_models.rebuild("journal", dry_run=True).warnings
    assert warning.startswith("about 22 row ids are missing")
