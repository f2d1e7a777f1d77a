"""A type that matches nothing is probably misspelt, so the commands list the known names."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd_cli import known_names
from tests.adapters.sqlalchemy.operations.test_outbox_operations import fail, send
from tests.support.durable.service import Echo, Step, on_every_database
from tests.support.durable.store_steps import events
from tests.support.durable.workflow import Parcel

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

MESSAGE_COMMANDS = ["list", "replay --yes", "skip --reason old --yes"]


@pytest.fixture
def run(cli, shop):
    return lambda words: cli(words, "--database", shop.url)


def rename_all(shop, **names):
    with shop.engine.begin() as connection:
        connection.execute(sa.update(shop.app.store.table).values(names))


@on_every_database
def test_the_outbox_commands_list_the_stored_names(run, shop):
    send(shop.app.store, "a-1")
    rename_all(shop, event_type="shop.order.paid", aggregate_type="shop.order")

    for command in MESSAGE_COMMANDS:
        result = run(f"{command} --type OrderPaid --aggregate-type Order --json")

        assert result.json
        assert result.err.splitlines()[:2] == [
            "nothing matches --type 'OrderPaid'; known names: shop.order.paid",
            "nothing matches --aggregate-type 'Order'; known names: shop.order",
        ]
        assert "known names" not in run(f"{command} --type shop.order.paid --aggregate z").err


def test_the_name_of_an_old_dead_letter_is_known(run, shop, monkeypatch):
    monkeypatch.setattr(known_names, "_SAMPLE_SIZE", 1)
    fail(shop.app.store, "a-1")
    rename_all(shop, event_type="shop.order.cancelled")
    send(shop.app.store, "b-1", "b-2")

    assert "shop.order.cancelled" in run("replay --type cancelled").err


def test_an_application_adds_the_names_that_it_declares(cli, shop, monkeypatch):
    monkeypatch.setattr("pragmatic_ddd_cli.targets.load_application", lambda _: shop.app)

    result = cli("list --type Step --app shop:app")

    assert f"known names: {Echo.event_type}, {Step.event_type}\n" in result.err


@on_every_database
def test_a_subscriber_has_its_own_names(run, shop):
    send(shop.app.store, "a-1")
    shop.store.store(events("b1", aggregate_type="parcel"))

    for command in MESSAGE_COMMANDS:
        result = run(f"{command} --subscriber ship --type Step --aggregate-type order")

        assert result.code == 0
        assert "--type 'Step'; known names: step\n" in result.err
        assert "--aggregate-type 'order'; known names: parcel\n" in result.err


@on_every_database
def test_the_timer_and_history_commands_list_names(run, shop):
    with shop.app.session() as session, session.begin():
        parcel = Parcel(id=7)
        parcel.remind("call")
        session.add(parcel)

    for command in ("timers list", "timers fire --yes", "timers cancel --yes"):
        assert f"known names: {Step.event_type}\n" in run(f"{command} --type Step").err
    for command in ("history show", "history erase --reason asked"):
        run(f"{command} Parcel 7").assert_error(1, "known aggregate types: durable.parcel")
        assert "known aggregate types" not in run(f"{command} durable.parcel 8").err
