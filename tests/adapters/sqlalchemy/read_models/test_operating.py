import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import Retry
from pragmatic_ddd_cli import rebuild
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelState
from tests.adapters.sqlalchemy.read_models.journal import (
    LONG_AGO,
    OUTBOX,
    STATES,
    TABLES,
    Note,
    a_loader,
    run,
    service,
    store_live,
)
from tests.support.durable.service import HOUR, Echo, Step, change, on_every_database
from tests.support.waiting import eventually


def status_of(app):
    return app.subscribers.status()[0]


def findings(app):
    return " ".join(f"{finding.problem}: {finding.fix}" for finding in app.diagnose())


def test_load_raises_no_alert_until_it_stalls(database, app, command):
    store_live(app, "a1")
    change(database, TABLES.deliveries, status_at=LONG_AGO)
    waiting = status_of(app)
    assert (waiting.activity, waiting.paused) == ("building", False)
    assert waiting.oldest_pending_age < HOUR
    assert "journal" not in findings(app)
    assert command("status --check").code == 0

    change(database, STATES, progress_at=LONG_AGO)

    assert status_of(app).oldest_pending_age > HOUR
    assert "is paused, and is waiting for a worker" in findings(app)
    assert command("status --check").code == 1


def test_read_model_is_not_falling_behind_while_it_is_building(database, app, transactions):
    store_live(app, "a1 b1")
    a_loader(app, transactions).run()
    deliveries = TABLES.deliveries
    change(database, deliveries, deliveries.c.aggregate_id == "a", status="DONE")
    change(database, deliveries, deliveries.c.aggregate_id == "b", status_at=LONG_AGO)
    change(database, STATES, progress_at=LONG_AGO)
    building = status_of(app)
    assert (building.activity, building.is_falling_behind) == ("building", False)

    change(database, STATES, phase="READY")

    assert status_of(app).is_falling_behind


def test_refused_load_is_shown_and_cannot_be_resumed(database, app, command):
    with database.begin() as connection:
        connection.execute(sa.insert(Note).values(label="precious"))

    with app:
        eventually(lambda: app.read_models.status("journal").error)

    assert "paused; cannot load its past events: table notes already has" in command("status").out
    assert "table notes already has rows" in findings(app)
    with pytest.raises(SubscriptionError, match="until it has been loaded"):
        app.subscribers.named("journal").resume()


@on_every_database
def test_progress_counts_only_past_events(database, app, transactions):
    store_live(app, "a1 b1 b2")
    loader = a_loader(app, transactions)
    loader.run()
    store_live(app, "c1")
    deliveries = TABLES.deliveries
    progress = []

    for aggregate in "ab":
        change(database, deliveries, deliveries.c.aggregate_id == aggregate, status="DONE")
        transactions.write(ReadModelState(loader.model).record_progress)
        progress.append(status_of(app).build_progress)

    assert progress == ["has handled 1 of 3 past events", None]


def test_doctor_advises_a_rebuild_for_an_added_event(new_engine, app):
    run(app)
    wider = service(new_engine(), event_type=Step | Echo)
    run(wider)
    assert "has not been given the past events of durable.echo: once" in findings(wider)

    wider.read_models.rebuild("journal")
    run(wider)

    assert "journal" not in findings(wider)


def test_command_fails_for_a_dead_letter(new_engine, app, command, monkeypatch):
    def broken(_: Step, _session: sa.orm.Session) -> None:
        raise ValueError("still wrong")

    monkeypatch.setattr(rebuild, "_CHECK_SECONDS", 0)
    run(app, "a1")

    with service(new_engine(), broken, retry=Retry(attempts=1)):
        result = command("subscribers rebuild journal --yes")

    assert result.code == 1
    assert "1 dead letter: ValueError: still wrong" in result.err


def test_command_does_not_wait_without_a_worker(database, app, command, monkeypatch):
    monkeypatch.setattr(rebuild, "_CHECK_SECONDS", 0)
    run(app)
    change(database, TABLES.subscriptions, served_at=LONG_AGO)

    result = command("subscribers rebuild journal --yes")

    assert "no worker is running" in result.err
    assert result.out.startswith("requested a rebuild")


def test_removal_deletes_its_row(database, app):
    run(app)
    change(database, TABLES.subscriptions, served_at=LONG_AGO)

    app.subscribers.named("journal").remove()

    assert app.read_models.status("journal") is None


def test_doctor_reports_a_late_archive_until_it_is_accepted(database, app):
    store_live(app, "a1")
    change(database, OUTBOX, id=31)
    run(app)
    assert "may lack the oldest events" in findings(app)

    app.read_models.rebuild("journal", partial=True)
    run(app)

    assert "journal" not in findings(app)


def test_erasure_takes_an_integer_id_and_warns_of_an_unknown_one(app, caplog):
    run(app, "7")

    reports = [app.history.erase("order", key, by="ops", reason="asked") for key in (7, 8)]

    assert [report.is_known for report in reports] == [True, False]
    assert "no committed row belongs to 'order' 8" in caplog.text
