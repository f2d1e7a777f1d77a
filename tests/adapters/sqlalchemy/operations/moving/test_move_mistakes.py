"""``rename`` and ``move`` report a mistake before they change anything, and say what to do."""

import pytest

from pragmatic_ddd_sqlalchemy.operations.moving.move import SubscriberMove
from tests.adapters.sqlalchemy.operations.moving.test_moves import (
    BROKER,
    OUTBOX_GROUP,
    RENAME,
    RENAME_SAGA,
    add_instance,
    backlog,
    cli,
    command,
    pytestmark,
    receive,
    register,
    release,
    renamed_saga_app,
    slow_on_servers,
    store_of,
    take,
)
from tests.support.durable.service import GROUP, rows
from tests.support.durable.store_steps import finish
from tests.support.durable.workflow import Begun, Trip, a_saga_app, idle, send

__all__ = ["cli", "command", "pytestmark", "release", "renamed_saga_app", "store_of"]


@slow_on_servers
def test_subscribers_that_ran_side_by_side_are_not_merged(store_of, release, command):
    store = store_of(GROUP, "old", "new")
    receive(store, "a1")
    finish(store, take(store, "old"))
    receive(store, "a2 a3")
    finish(store, take(store, "new"))

    for options in ("", "--merge", "--merge --dry-run"):
        command(release("new"), f"{RENAME} {options}").assert_error(1, "would drop 2 of its")

    assert command(release("new"), f"{RENAME} --merge --force --json").json["dropped"] == 2


def test_a_merge_after_a_rolling_deploy_announces_what_it_drops(store_of, release, command):
    store = store_of(GROUP, "old")
    receive(store, "a1")
    register(store, "new")
    receive(store, "a2")
    finish(store, take(store, "old"))
    receive(store, "a3")
    finish(store, take(store, "new"))
    receive(store, "a4")

    command(release("new"), RENAME).assert_error(1, "drops the 1 waiting")
    assert "dropping 1 unfinished" in command(release("new"), f"{RENAME} --merge --dry-run").out
    assert "dropping 1 unfinished" in command(release("new"), "rename old new --merge").err


@pytest.mark.parametrize("status", ["RUNNING", "COMPLETED"])
def test_a_dry_run_finds_conflicting_instances_and_its_advice_works(
    status, *, new_engine, renamed_saga_app, command, database, monkeypatch
):
    with a_saga_app(new_engine()) as old:
        send(old, Begun, "later")
        idle(old)
    add_instance(database, "durable.tour", status)

    command(renamed_saga_app(), f"{RENAME_SAGA} --dry-run").assert_error(1, "call its complete()")

    monkeypatch.setattr(Trip, "aggregate_name", "durable.trip")
    with old, old.session() as session, session.begin():
        session.get(Trip, "k").complete()
    assert command(renamed_saga_app(), RENAME_SAGA).code == 0
    assert rows(database, "SELECT status FROM durable_saga") == [(status,)]


def test_only_a_saga_is_renamed_to_a_saga(new_engine, renamed_saga_app, command):
    old = a_saga_app(new_engine())
    old.subscriber("mail", event_type=Begun)(lambda event: None)
    with old:
        idle(old)

    command(renamed_saga_app(), "rename mail durable.tour").assert_error(1, "has no instances")
    assert command(renamed_saga_app(), RENAME_SAGA).code == 0


@pytest.mark.parametrize(("unchanged", "option"), [(["ship"], ""), ([], "--force")])
def test_one_release_adds_a_broker_and_renames(unchanged, option, store_of, release, command):
    receive(store_of(OUTBOX_GROUP, "old", *unchanged), "a1 a2")
    app = release("new", *unchanged, **BROKER)
    move = f"move --from-group {OUTBOX_GROUP}"

    command(app, RENAME).assert_error(1, f"{move} --app release:app`")
    assert command(app, f"{move} --yes {option}").code == 0
    assert command(app, RENAME).code == 0

    assert backlog(store_of("shop"), "new") == ["a1 a2"]


def test_an_interrupted_wait_leaves_the_work_and_status_gives_the_whole_command(
    store_of, release, command, cli, monkeypatch
):
    def interrupt(*_):
        raise KeyboardInterrupt

    receive(store_of(GROUP, "old"), "a1")
    monkeypatch.setattr(SubscriberMove, "wait_until_stopped", interrupt)

    command(release("new"), RENAME).assert_error(130, "nothing was changed")

    assert "rename old NEW --app release:app`" in cli("status --app release:app").out
