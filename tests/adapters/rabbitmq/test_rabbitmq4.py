"""RabbitMQ 4: the default delivery limit of quorum queues, and the documented permissions."""

import datetime as dt
import os
import shutil
import subprocess

import pytest

from pragmatic_ddd.errors import InfrastructureError
from pragmatic_ddd_rabbitmq import RabbitMqStartError, TopologyMode
from tests.adapters.rabbitmq.space import a_space
from tests.adapters.rabbitmq.test_dead_letter_queue import (
    a_queue,
    let_the_broker_dead_letter,
    put_letters,
)
from tests.adapters.rabbitmq.test_dead_letters import MESSAGES, assert_dead_lettered
from tests.adapters.rabbitmq.test_redeliveries import (
    a_consumer,
    assert_a_slow_handler_runs_once,
    assert_only_the_poison_message_is_dead_lettered,
    crash,
    dead_letters,
    fill_queue,
)
from tests.broker_suites.dead_letter_queues import ids_of, no_progress, wait_for_letters
from tests.services.disposable import disposable
from tests.support.shops.rabbitmq import an_event_manager, an_order_paid
from tests.support.waiting import eventually

pytestmark = [
    pytest.mark.service("rabbitmq"),
    pytest.mark.skipif(not shutil.which("micromamba"), reason="RabbitMQ 4 needs micromamba"),
    pytest.mark.slow,
    pytest.mark.timeout(600),
]


@pytest.fixture(scope="module")
def broker(tmp_path_factory):
    with disposable("rabbitmq4", tmp_path_factory.mktemp("broker") / "rabbitmq4") as broker:
        yield broker


@pytest.fixture
def space(broker):
    with a_space(broker.url) as space:
        yield space


def run(broker, command):
    environment = {**os.environ, **broker.server.environment()}
    subprocess.run(["sh", "-c", command], env=environment, check=True, timeout=120)


def evaluate(broker, code):
    run(broker, f"rabbitmqctl eval '{code}'")


def fail(_):
    raise ValueError("out of stock")


def declare_without_delivery_limit(space):
    """Declare the group's queues as the first release did."""
    common = {"queue_type": "quorum", "overflow": "reject-publish"}
    space.queue(f"{space.group}-dead-letter", **common)
    space.queue(
        space.group,
        single_active_consumer=True,
        dead_letter_exchange=f"{space.group}-dead-letter",
        dead_letter_strategy="at-least-once",
        **common,
    )


def wait_for(space, queue, count):
    eventually(lambda: space.client.ready(queue) == count, lambda: space.client.ready(queue))


def assert_a_dead_letter_survives_inspection(space):
    letters = f"{space.group}-dead-letter"
    with a_consumer(space, fail, max_attempts=1) as events:
        events.publish(an_order_paid())
        wait_for(space, letters, 1)
    for _ in range(30):
        assert len(space.client.messages(letters)) == 1
        wait_for(space, letters, 1)


def test_dead_letters_survive_repeated_inspection(space, caplog):
    assert_a_dead_letter_survives_inspection(space)

    assert "set_policy" not in caplog.text


def test_existing_queues_open_and_the_logged_command_protects_them(broker, space, caplog):
    declare_without_delivery_limit(space)
    with a_consumer(space):
        pass
    (warning,) = [message for message in caplog.messages if "set_policy" in message]

    run(broker, warning[warning.index("rabbitmqctl") :])

    assert_a_dead_letter_survives_inspection(space)


def test_an_existing_queue_that_differs_otherwise_still_fails_the_start(space):
    space.queue(space.group, queue_type="quorum")

    with pytest.raises(RabbitMqStartError, match="PRECONDITION_FAILED"):
        a_consumer(space).start()


@pytest.mark.parametrize(("is_limited", "requeues"), [(False, 26), (True, 20)])
def test_requeues_do_not_dead_letter_healthy_events(space, is_limited, requeues, caplog):
    if is_limited:
        declare_without_delivery_limit(space)
    fill_queue(space, *"abc", requeues=requeues)

    handled = []
    with a_consumer(space, lambda event: handled.append(event.aggregate_id), max_attempts=25):
        eventually(lambda: len(handled) == 3)

    assert handled == ["a", "b", "c"]
    assert dead_letters(space) == []
    assert caplog.text.count("restarts count too") == int(is_limited)


def test_a_poison_message_is_dead_lettered_before_the_delivery_limit_hits_healthy_ones(space):
    declare_without_delivery_limit(space)
    fill_queue(space, "poison", "after", requeues=17)

    for _ in range(3):
        crash(space, max_attempts=50)

    assert_only_the_poison_message_is_dead_lettered(space, max_attempts=50)


def test_a_handler_that_outlasts_the_consumer_timeout_runs_once(broker, space, caplog):
    assert_a_slow_handler_runs_once(lambda code: evaluate(broker, code), space, caplog)


@pytest.mark.parametrize("name", MESSAGES)
def test_any_message_is_dead_lettered(space, name):
    assert_dead_lettered(space, *MESSAGES[name])


@pytest.mark.parametrize("mode", TopologyMode)
def test_the_documented_permissions_are_sufficient(broker, space, mode, caplog):
    group, both = f"{space.group}.*", f"{space.exchange}|{space.group}.*"
    copies = f"{space.group}-(dead-letter|delay-.*)"
    markers = f"{space.group}-attempt-.*"
    permissions = {
        TopologyMode.DECLARE: (both, group, both),
        TopologyMode.CHECK: (markers, copies, both),
        TopologyMode.TRUST: (markers, copies, space.group),
    }[mode]
    patterns = " ".join(f"'^({pattern})$'" for pattern in permissions)
    run(broker, f"rabbitmqctl set_permissions restricted {patterns}")
    settings = {"delay": dt.timedelta(seconds=1), "max_attempts": 1}
    if mode is not TopologyMode.DECLARE:
        with a_consumer(space, **settings):
            pass
    url = broker.url.replace("guest", "restricted")

    with (
        a_consumer(space, fail, url=url, topology=mode, **settings),
        an_event_manager(space.exchange, url=broker.url) as events,
    ):
        events.publish(an_order_paid())
        wait_for(space, f"{space.group}-dead-letter", 1)
    assert "configure permission" not in caplog.text


def test_reading_never_reaches_the_delivery_limit_of_an_existing_queue(space):
    name = put_letters(space, 40)
    death = {"queue": space.group, "reason": "rejected", "time": dt.datetime.now(dt.UTC)}
    put_letters(space, 1, **{"x-death": [death]})
    queue = a_queue(space)
    letters = list(queue.read())

    for _ in range(45):
        assert list(queue.read()) == letters

    wait_for(space, name, 41)
    assert [int(found.body) for found in space.client.messages(name)] == [*range(40), 0]


def test_reading_does_not_renew_an_unlimited_queue(space):
    let_the_broker_dead_letter(space)
    queue = a_queue(space)
    letters = wait_for_letters(queue, 1)

    for _ in range(25):
        assert list(queue.read()) == letters

    wait_for(space, f"{space.group}-dead-letter", 1)
    (found,) = space.client.messages(f"{space.group}-dead-letter")
    assert found.headers["x-delivery-count"] > 25
    assert {finding.check for finding in a_consumer(space).diagnose([space.exchange])} <= {
        "dead-letters"
    }


def test_the_documented_operator_permissions_are_required_and_sufficient(broker, space):
    declare_without_delivery_limit(space)
    with a_consumer(space):
        pass
    name = put_letters(space, 1)
    queue = a_queue(space, url=broker.url.replace("guest", "restricted"))
    (warning,) = (
        finding
        for finding in a_consumer(space).diagnose([space.exchange])
        if finding.check != "dead-letters"
    )
    assert "set_policy" in warning.fix

    run(broker, f"rabbitmqctl set_permissions restricted '^{name}-lock$' '^$' '^{name}$'")
    for _ in range(25):
        with pytest.raises(InfrastructureError, match="delivery limit"):
            list(queue.read())

    write = f"^({space.group}|{name})$"
    run(broker, f"rabbitmqctl set_permissions restricted '^{name}-lock$' '{write}' '^{name}$'")
    assert queue.redrive(ids_of(queue.read()), no_progress) == 1


@pytest.mark.parametrize("name", MESSAGES)
def test_any_dead_letter_is_read_and_renewed(space, name):
    declare_without_delivery_limit(space)
    found = assert_dead_lettered(space, *MESSAGES[name])
    queue = a_queue(space)

    (letter,) = queue.read()

    assert letter.payload == found.body
    assert all(ids_of(queue.read()) == [letter.id] for _ in range(22))
