"""A read model applies each event once and in order across a rename or a move."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app.moves import ApplicationMoves
from tests.adapters.sqlalchemy.operations.moving.test_moves import slow_on_servers
from tests.adapters.sqlalchemy.read_models.journal import (
    LONG_AGO,
    STATES,
    TABLES,
    Note,
    a_loader,
    add_note,
    run,
    service,
    store_live,
)
from tests.support.durable.service import GROUP, an_app, change, notes, rows


@pytest.fixture
def renamed(new_engine):
    app = service(new_engine(), handler=None, settings={"durable.served-elsewhere": "hidden"})
    app.read_model("diary", tables=[Note])(add_note)
    yield app
    app.store.close()


def stopped(app):
    change(app.engine, TABLES.subscriptions, served_at=LONG_AGO)
    return ApplicationMoves(app)


def change_group(database, old, new):
    for table in (*TABLES.of_subscribers, STATES):
        change(database, table, table.c.consumer_group == old, consumer_group=new)


@slow_on_servers
@pytest.mark.parametrize("is_loaded", [False, True])
def test_a_first_load_continues_after_a_rename(
    is_loaded, *, app, renamed, new_engine, transactions, database
):
    run(service(new_engine(), handler=None), "a1 a2 a3")
    store_live(app, "a4")
    if is_loaded:
        assert a_loader(app, transactions).run()

    stopped(renamed).rename("journal", "diary").run()

    run(renamed, "a5")
    assert notes(database) == ["a1", "a2", "a3", "a4", "a5"]


@slow_on_servers
@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_merge_keeps_the_events_of_a_name_that_could_not_load(
    is_rolled_back, app, renamed, database
):
    run(app, "a1")
    store_live(app, "a2")
    # As after a change of the group, only the new name receives the next event.
    change_group(database, GROUP, "hidden")
    store_live(renamed, "a3")
    with database.begin() as connection:
        is_copy = TABLES.subscriptions.c.consumer_group == "hidden"
        connection.execute(
            TABLES.subscriptions.delete().where(is_copy).filter_by(subscriber="mail")
        )
    change_group(database, "hidden", GROUP)
    release = app if is_rolled_back else renamed
    names = ("diary", "journal") if is_rolled_back else ("journal", "diary")

    stopped(release).rename(*names, may_merge=True).run()

    run(release, "a4")
    assert notes(database) == ["a1", "a2", "a3", "a4"]


@slow_on_servers
def test_a_rollback_to_an_ordinary_subscriber_cancels_the_first_load(renamed, new_engine, database):
    previous = an_app(new_engine(), metadata=sa.MetaData(), archive=True)
    previous.subscriber("journal")(add_note)
    run(previous, "a1")
    store_live(renamed, "a2")

    stopped(previous).rename("diary", "journal", may_merge=True).run()

    assert rows(database, "SELECT subscriber FROM durable_read_model") == []
    run(previous, "a3")
    assert notes(database) == ["a1", "a2", "a3"]


def test_the_advice_for_a_rollback_after_a_rebuild_repeats_no_event(app, renamed, database):
    run(app, "a1")
    store_live(renamed, "a2")
    renamed.read_models.rebuild("diary", partial=True)
    run(renamed)

    with pytest.raises(SubscriptionError, match=r"remove diary .* rebuild journal"):
        stopped(app).rename("diary", "journal", may_merge=True).run()
    app.subscribers.named("diary").remove()
    app.read_models.rebuild("journal")

    run(app, "a3")
    assert notes(database) == ["a1", "a2", "a3"]
