"""``move-outbox`` changes the destination, and ``subscribers move`` keeps its group right."""

import contextlib
import datetime as dt
import json
import threading
import time

import pytest

from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd.testing.messages import delivered
from pragmatic_ddd_sqlalchemy.operations.moving import move
from tests.adapters.app.runtime.destination.deployment import with_redis
from tests.adapters.app.runtime.own_work.service import Webhook, statuses
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support.durable.service import TABLES, change, on_every_database, publish
from tests.support.waiting import eventually

pytestmark = [of_cli, with_redis]

MOVE = "move-outbox --yes"


@pytest.mark.parametrize(("old", "new"), [(None, "orders"), ("orders", None), ("orders", "sales")])
def test_a_running_sender_stops_and_its_commits_reach_the_new_destination(
    deployment, call, old, new
):
    running = deployment.serve(deployment.app(old))

    assert call(MOVE, deployment.app(new)).code == 0

    label = deployment.commit(running)
    eventually(lambda: not running.health().is_ready)
    assert "the outbox sends to" in running.health().components["relay"].detail
    eventually(lambda: deployment.row(label).status == "PENDING")  # a claimed row is released
    deployment.start(deployment.app(new))
    assert (new or "durable subscribers") in deployment.receipt(label)
    deployment.wait_until_handled("shop", label)


@pytest.mark.parametrize("group", ["shop", "billing"])
def test_a_slow_relay_releases_its_batch_before_the_command_ends(deployment, call, group):
    webhook = Webhook()
    is_sending = threading.Event()

    def stall(_message):
        is_sending.set()
        eventually(lambda: deployment.recorded() != [("custom", "shop")])
        time.sleep(0.5)  # longer than the command's fixed wait

    webhook.before_send = stall
    old = deployment.app(event_manager=webhook, roles="relay")
    deployment.start(deployment.app(event_manager=Webhook(), roles="write")).shutdown()
    labels = [f"a{number}" for number in range(5)]
    publish(deployment.hand_wired(is_eager=False), " ".join(labels))
    deployment.start(old)
    eventually(is_sending.is_set)

    assert call(MOVE, deployment.app("orders", group=group)).code == 0

    assert statuses(deployment.database) == ["SENT"] + ["PENDING"] * 4
    deployment.start(deployment.app("orders", group=group))
    eventually(lambda: len(deployment.handled) == len(labels))
    assert deployment.handled == [(group, label) for label in labels]
    assert len(webhook.sent) == 1


@on_every_database
def test_a_stalled_sender_cannot_mark_its_rows_after_a_move_of_the_group(deployment, call):
    deployment.serve(deployment.app()).shutdown()
    label = deployment.commit()
    with contextlib.closing(deployment.hand_wired().store) as store:
        (claimed,) = store.claim_pending(batch_size=1, lease=dt.timedelta(seconds=1))

        assert call(MOVE, deployment.app(group="billing")).code == 0

        assert store.mark_sent(delivered(claimed)) == 0
    deployment.start(deployment.app(group="billing"))
    deployment.wait_until_handled("billing", label)


def test_old_senders_resume_after_a_move_back(deployment, call):
    running = deployment.serve(deployment.app("orders"))
    call(MOVE, deployment.app("sales"))
    label = deployment.commit(running)

    call(MOVE, deployment.app("orders"))

    assert "orders" in deployment.receipt(label)


def test_it_changes_nothing_without_a_confirmation_or_when_repeated(deployment, call):
    deployment.serve(deployment.app()).shutdown()
    new = deployment.app("orders", group="billing")

    assert call("move-outbox", new, typed="n\n").code == 1
    assert json.loads(call("move-outbox --dry-run --json", new).out) == {
        "dry_run": True,
        "changed": False,
        "previous": "no-broker",
        "previous_group": "shop",
        "destination": f"redis:orders{deployment.suffix}",
        "group": "billing",
        "deliveries": 1,
        "cleared_positions": [],
    }
    assert (deployment.recorded(), deployment.groups()) == ([("no-broker", "shop")], {"shop"})
    assert call("move-outbox", new, typed="y\n").out.startswith("moved the outbox and ")
    assert call("move-outbox", new).out.startswith("the outbox already sends to redis:orders")
    assert deployment.recorded() == [("redis:orders", "billing")]


def test_a_hand_wired_program_moves_with_the_command_in_its_error(deployment, cli):
    deployment.serve(deployment.hand_wired()).shutdown()
    label = deployment.commit()
    with pytest.raises(ConfigurationError) as refusal:
        deployment.hand_wired("orders").relay.run_once()
    command = str(refusal.value).split("`")[1].removeprefix("pragmatic-ddd ")

    assert cli(command, "--yes", "--database", str(deployment.database.url)).code == 0

    deployment.start(deployment.hand_wired("orders"))
    assert "orders" in deployment.receipt(label)


def test_it_needs_exactly_one_new_destination(deployment, cli, call):
    assert cli(MOVE, "--database", str(deployment.database.url)).code == 2
    assert call(f"{MOVE} --to no-broker", deployment.app()).code == 2
    assert deployment.recorded() == []


def test_the_group_of_a_running_service_does_not_move(deployment, call, monkeypatch):
    deployment.serve(deployment.app("orders"))
    monkeypatch.setattr(move, "SERVED_WITHIN", dt.timedelta(hours=1))

    def beat(_seconds):
        change(deployment.database, TABLES.subscriptions, served_at=dt.datetime.now(dt.UTC))

    monkeypatch.setattr(move, "time", type("Clock", (), {"sleep": beat}))

    result = call(MOVE, deployment.app("staging", group="staging"))

    assert (result.code, "is running" in result.err) == (1, True)
    assert deployment.recorded() == [("redis:orders", "shop")]


@on_every_database
def test_a_sender_without_a_heartbeat_loses_nothing_in_a_move_of_the_group(
    deployment, call, monkeypatch
):
    sender = deployment.serve(deployment.app("orders", roles="write,relay"))
    labels = []
    run = move.SubscriberMove.run

    def run_and_commit(*arguments):
        result = run(*arguments)
        labels.append(deployment.commit(sender))
        eventually(lambda: not sender.health().is_ready)
        return result

    monkeypatch.setattr(move.SubscriberMove, "run", run_and_commit)
    new = deployment.app("orders", group="billing")

    assert call("subscribers move --from-group shop --yes", new).code == 0

    assert deployment.recorded() == [("redis:orders", "billing")]
    deployment.start(new)
    deployment.wait_until_handled("billing", labels[0])


@pytest.mark.parametrize("command", [MOVE, "subscribers move --from-group shop --yes"])
@pytest.mark.parametrize("has_moved", [False, True])
def test_an_interrupted_move_stops_all_senders_until_it_is_repeated(
    deployment, call, monkeypatch, command, has_moved
):
    deployment.serve(deployment.app()).shutdown()
    run = move.SubscriberMove.run

    def interrupted(*arguments):
        if has_moved:
            run(*arguments)
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(move.SubscriberMove, "run", interrupted)
        assert call(command, deployment.app(group="billing")).code != 0
    for group in ("shop", "billing"):
        with pytest.raises(ConfigurationError, match="interrupted, run it again"):
            deployment.start(deployment.app(group=group))

    assert call(command, deployment.app(group="billing")).code == 0

    assert (deployment.recorded(), deployment.groups()) == ([("no-broker", "billing")], {"billing"})


def test_a_refused_move_of_the_work_restores_the_destination(deployment, call, monkeypatch):
    deployment.serve(deployment.app()).shutdown()

    def refuse(*_):
        raise SubscriptionError("a process has just started")

    monkeypatch.setattr(move.SubscriberMove, "run", refuse)

    assert call(MOVE, deployment.app(group="billing")).code == 1
    assert deployment.recorded() == [("no-broker", "shop")]
