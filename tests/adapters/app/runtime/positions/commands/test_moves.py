"""Positions follow ``subscribers move``, and ``move-outbox`` deletes those that no longer apply."""

import datetime as dt

import pytest

from pragmatic_ddd_sqlalchemy.operations.moving import move
from tests.adapters.app.runtime.positions.commands.steps import read, wait_for
from tests.adapters.app.runtime.positions.commands.test_doctor import user_without_positions
from tests.adapters.app.runtime.positions.shop import offsets
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.durable.service import (
    Step,
    an_app,
    on_every_database,
    on_postgresql,
    rows,
)

pytestmark = [of_cli, pytest.mark.service("redis")]


@pytest.fixture
def former_group(shop, new_engine):
    """The group of a stopped service that has read ``a1``, but not ``a2``."""
    shop.publish("a1")
    read(shop, new_engine(), "a1")
    shop.publish("a2")
    return shop.group


@on_every_database
def test_a_new_group_continues_where_the_former_one_stopped(
    shop, new_engine, database, call, former_group
):
    shop.group = f"{former_group}-new"
    app = shop.consumer(new_engine(), "now")
    app.seek(shop.topic, to="now")  # as if it had been deployed too early

    result = call(f"subscribers move --from-group {former_group} --yes", app)

    assert result.code == 0
    assert "does not continue" not in result.err
    assert rows(database, "SELECT DISTINCT consumer_group FROM durable_position") == [(shop.group,)]
    with shop.consumer(new_engine(), "now"):
        wait_for(shop, "a1 a2")


@pytest.mark.usefixtures("former_group")
@pytest.mark.parametrize(
    ("change", "is_cleared"),
    [
        ({"topic": "positions-other"}, False),
        ({"group": "staging"}, True),
        ({"settings": {"outbox.destination": "staging"}}, True),
        ({"broker": None, "topic": None}, True),
    ],
)
def test_only_another_broker_or_group_clears_the_positions(
    shop, new_engine, database, call, *, change, is_cleared
):
    app = shop.consumer(new_engine(), **change)
    cleared = [shop.topic] if is_cleared else []
    assert call("move-outbox --dry-run --json", app).json["cleared_positions"] == cleared
    assert offsets(database) == [1]

    result = call("move-outbox --yes --json", app).json

    assert (result["changed"], result["cleared_positions"]) == (True, cleared)
    assert offsets(database) == ([] if is_cleared else [1])


@pytest.mark.usefixtures("former_group")
def test_the_positions_of_a_running_consumer_are_not_cleared(
    shop, new_engine, database, call, monkeypatch
):
    monkeypatch.setattr(move, "SERVED_WITHIN", dt.timedelta(seconds=30))
    staging = shop.consumer(new_engine(), settings={"outbox.destination": "staging"})
    with shop.consumer(new_engine()):
        wait_for(shop, "a1 a2")

        result = call("move-outbox --yes", staging)

    assert result.code == 1
    assert "stop all processes" in result.err
    assert offsets(database) == [2]


@on_postgresql
def test_a_service_without_a_topic_moves_without_a_grant(new_engine, database, call):
    def service(engine, group):
        app = an_app(engine, group=group)
        app.subscriber("billing", event_type=Step)(lambda _: None)
        return app

    with service(new_engine(), "old"):
        pass
    with user_without_positions(database) as url:
        moved = call("subscribers move --from-group old --yes", service(new_engine(url), "new"))
        staged = call("move-outbox --yes", service(new_engine(url), "staging"))

    assert (moved.code, staged.code) == (0, 0), moved.err + staged.err
