"""``resume`` cancels a load that has failed before it changed anything."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ClaimLostError, SubscriptionError
from tests.adapters.sqlalchemy.read_models.journal import (
    LONG_AGO,
    OUTBOX,
    STATES,
    Note,
    a_loader,
    run,
    store_live,
)
from tests.adapters.sqlalchemy.read_models.test_loading import after_batch
from tests.adapters.sqlalchemy.read_models.test_losses import former, purge
from tests.adapters.sqlalchemy.read_models.test_operating import findings
from tests.support.durable.service import HOUR, change, notes, on_every_database

__all__ = ["former"]


def refuse_load(app, transactions):
    """Let a worker refuse the requested load, and record that as its loop does."""
    loader = a_loader(app, transactions)
    with pytest.raises(SubscriptionError) as refused:
        loader.run()
    loader.release(HOUR, str(refused.value))


@on_every_database
def test_resume_cancels_a_rebuild_that_the_worker_has_refused(database, app, transactions):
    run(app)
    run(app, "a1 a2")
    app.read_models.rebuild("journal")
    purge(database, OUTBOX.c.id == 1)
    refuse_load(app, transactions)
    store_live(app, "a3")
    assert "`pragmatic-ddd subscribers resume journal" in findings(app)

    app.subscribers.named("journal").resume()
    run(app, "a4")

    assert notes(database) == ["a1", "a2", "a3", "a4"]


@pytest.mark.parametrize("is_requested_again", [False, True])
def test_resume_is_refused_once_past_events_are_queued(
    database, app, transactions, is_requested_again
):
    run(app)
    run(app, "a1 a2 a3")
    app.read_models.rebuild("journal")
    interrupted = a_loader(app, transactions, after_batch(database, lambda: True))
    with pytest.raises(ClaimLostError):
        interrupted.run()
    interrupted.release(-HOUR)
    if is_requested_again:
        app.read_models.rebuild("journal")
    change(database, OUTBOX, OUTBOX.c.id == 1, status="FAILED")
    refuse_load(app, transactions)

    with pytest.raises(SubscriptionError, match="until it has been loaded"):
        app.subscribers.named("journal").resume()


def test_ordinary_subscriber_can_take_over_from_a_refused_first_load(
    database, app, former, transactions
):
    with database.begin() as connection:
        connection.execute(sa.insert(Note).values(label="precious"))
    store_live(app, "a1")
    refuse_load(app, transactions)
    assert "subscribers resume journal" in findings(former)
    change(database, STATES, due_at=LONG_AGO)  # no worker retries it any more

    former.subscribers.named("journal").resume()
    run(former, "a2")

    assert notes(database) == ["precious", "a1", "a2"]
