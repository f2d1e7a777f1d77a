"""What workers, operators and waiting callers see during a load."""

import contextlib
import datetime as dt
import threading

import pytest

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.errors import WaitTimeoutError
from pragmatic_ddd_app.runtime import waiting
from pragmatic_ddd_app.runtime.read_model_loop import ReadModelLoop
from pragmatic_ddd_cli import rebuild
from pragmatic_ddd_sqlalchemy.read_models import states
from pragmatic_ddd_sqlalchemy.read_models.loader import Loader
from tests.adapters.app.runtime.test_waiting import commit
from tests.adapters.sqlalchemy.read_models.journal import (
    LONG_AGO,
    OUTBOX,
    TABLES,
    Base,
    Note,
    a_loader,
    add_note,
    run,
    store_live,
)
from tests.support.durable.service import HOUR, PATIENCE, Step, an_app, change, rows
from tests.support.waiting import eventually

IS_JOURNAL = TABLES.deliveries.c.subscriber == "journal"


def test_replayed_past_event_is_still_unhandled(database, app, transactions):
    store_live(app, "a1")
    loader = a_loader(app, transactions)
    loader.run()
    change(database, TABLES.deliveries, IS_JOURNAL, status="FAILED")
    [(message_id,)] = rows(database, "SELECT message_id FROM outbox_message")
    assert app.subscribers.named("journal").replay([message_id]) == 1

    transactions.write(states.ReadModelState(loader.model).record_progress)

    assert app.read_models.status("journal").phase == "APPLYING"


def test_renamed_aggregate_is_a_warning(database, app):
    run(app, "a1 a2")
    change(database, OUTBOX, OUTBOX.c.id == 1, aggregate_type="basket")

    [warning] = app.read_models.rebuild("journal", dry_run=True).warnings

    assert "basket and order" in warning


def test_command_stops_waiting_if_no_worker_starts_the_load(app, command, monkeypatch):
    monkeypatch.setattr(states, "_STALLED_AFTER", dt.timedelta())
    monkeypatch.setattr(rebuild, "_CHECK_SECONDS", 0)
    run(app)

    assert "no worker has started the load" in command("subscribers rebuild journal --yes").err


def test_metrics_show_no_pause_or_old_backlog(database, new_engine, app):
    reported = {}

    class Metrics(NoMetrics):
        def subscriber_backlogs(self, _group, backlogs):
            reported.update({backlog.name: backlog for backlog in backlogs})

    store_live(app, "a1")
    change(database, TABLES.deliveries, status_at=LONG_AGO)
    worker = an_app(new_engine(), metadata=Base.metadata, archive=True, metrics=Metrics())
    worker.subscriber("mail", event_type=Step)(lambda _: None)
    worker.read_model("journal", tables=[Note])(add_note)

    worker.start(subscribers=["mail"])
    try:
        eventually(lambda: "journal" in reported)
    finally:
        worker.shutdown()

    assert (reported["journal"].pending, reported["journal"].paused) == (1, False)
    assert reported["journal"].oldest_pending_age < HOUR


def test_worker_renews_the_lease_while_it_loads(app, transactions, monkeypatch):
    store_live(app)
    renewed = threading.Event()
    monkeypatch.setattr(Loader, "run", lambda _: renewed.wait(PATIENCE.total_seconds()))
    monkeypatch.setattr(Loader, "renew", lambda _: renewed.set())
    loop = ReadModelLoop(
        models=[a_loader(app, transactions).model],
        engine=app.store.engine,
        transactions=transactions,
        lease=dt.timedelta(milliseconds=30),
        wake=lambda _: None,
    )

    with contextlib.ExitStack() as stack:
        stack.callback(loop.shutdown)
        loop.start()
        eventually(renewed.is_set)


def test_dead_letter_that_the_load_replaces_does_not_end_a_wait(database, app, monkeypatch):
    monkeypatch.setattr(waiting, "_LAST_POLL_SECONDS", PATIENCE.total_seconds())
    events = commit(app, "a1")
    change(database, OUTBOX, due_at=LONG_AGO, created_at=LONG_AGO)
    store_live(app)
    change(database, TABLES.deliveries, IS_JOURNAL, status="FAILED")

    with pytest.raises(WaitTimeoutError, match="waiting for a worker to load"):
        app.wait_until_handled(events, "journal", timeout=dt.timedelta())
