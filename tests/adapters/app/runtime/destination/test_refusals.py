"""Only the senders of the recorded destination may send."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Job, enqueue
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.runtime.destination.deployment import with_redis
from tests.support.custom_broker import custom_broker
from tests.support.durable.service import Step, on_every_database
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes

pytestmark = with_redis

NAMED = {"outbox.destination": "production"}


class OwnManager(InMemoryEventManager):
    pass


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ({"topic": "orders"}, {}),
        ({}, {"topic": "orders"}),
        ({"topic": "orders"}, {"topic": "ordres", "roles": "write"}),
        ({"topic": "orders"}, {"topic": "orders", "group": "billing"}),
        ({"topic": "orders"}, {"topic": "orders", "group": "billing", "roles": "consume"}),
        ({"topic": "orders", "settings": NAMED}, {"topic": "orders"}),
        ({"topic": "orders", "settings": NAMED}, {"settings": NAMED}),
        ({}, {"group": "billing"}),
        ({"event_manager": custom_broker("orders")}, {"event_manager": custom_broker("ordres")}),
    ],
)
def test_another_application_is_refused_on_a_drained_outbox(deployment, first, second):
    deployment.serve(deployment.app(**first)).shutdown()
    recorded = deployment.recorded()

    with pytest.raises(ConfigurationError, match="run `pragmatic-ddd move-outbox`"):
        deployment.start(deployment.app(**second))

    assert deployment.recorded() == recorded
    assert deployment.groups() == {"shop"}


@pytest.mark.parametrize("manager", [InMemoryEventManager, OwnManager])
def test_an_in_process_manager_has_the_destination_of_no_broker(deployment, manager):
    deployment.serve(deployment.app()).shutdown()

    app = deployment.start(deployment.app(event_manager=manager))

    deployment.wait_until_handled("shop", deployment.commit(app))
    assert deployment.recorded() == [("no-broker", "shop")]


def test_a_topic_for_one_event_keeps_the_destination(deployment):
    deployment.serve(deployment.app("orders"))
    settings = {"event.topic.durable.step": f"steps{deployment.suffix}"}

    deployment.serve(deployment.app("orders", settings=settings))

    assert deployment.recorded() == [("redis:orders", "shop")]


def test_processes_that_do_not_depend_on_the_destination_start(deployment):
    deployment.serve(deployment.app("orders", roles="write,relay"))
    script = deployment.start(deployment.app(roles=[]))
    deployment.start(deployment.app("other", roles="consume"))
    audit = {"group": "audit", "start": "now", "settings": {"durable.served-elsewhere": "shop"}}
    deployment.start(deployment.app("other", roles="consume", from_topic="orders", **audit))

    label = deployment.commit(script)

    deployment.wait_until_handled("shop", label)
    deployment.wait_until_handled("audit", label)
    assert deployment.recorded() == [("redis:orders", "shop")]


def test_the_tester_is_not_refused(deployment, caplog):
    deployment.serve(deployment.app()).shutdown()
    app = deployment.app("orders")

    with OutboxTester(app), app:
        deployment.commit(app)

    assert warning_codes(caplog) == []
    assert deployment.recorded() == [("no-broker", "shop")]


@pytest.mark.parametrize("roles", ["write,relay", "consume"])
def test_a_hand_wired_program_sends_nothing_of_an_application(deployment, caplog, roles):
    deployment.start(deployment.app("orders", roles=roles)).shutdown()
    program = deployment.hand_wired("orders")

    with program:
        label = deployment.commit(program)
        eventually(lambda: "wired by hand" in program.relay.check_health().detail)
        eventually(lambda: caplog.text.count("an Application owns this outbox") == 2)

    assert deployment.row(label).status == "PENDING"
    assert deployment.row(label).attempts == 0
    with pytest.raises(ConfigurationError, match="an Application owns this outbox"):
        program.relay.run_once()


@pytest.mark.parametrize("roles", ["write,relay", "consume"])
def test_an_application_is_refused_beside_a_hand_wired_relay(deployment, roles):
    deployment.start(deployment.hand_wired("orders"))
    eventually(deployment.recorded)

    with pytest.raises(ConfigurationError, match="wired by hand"):
        deployment.start(deployment.app("orders", roles=roles))

    assert deployment.groups() == set()


@on_every_database
def test_of_two_simultaneous_first_starts_one_is_admitted(deployment):
    apps = [deployment.app(), deployment.app(group="billing")]
    together = threading.Barrier(2)

    def is_admitted(app):
        together.wait()
        try:
            deployment.start(app)
        except ConfigurationError:
            return False
        return True

    with ThreadPoolExecutor(2) as pool:
        results = list(pool.map(is_admitted, apps))

    assert sorted(results) == [False, True]
    assert deployment.recorded() == [("no-broker", "shop" if results[0] else "billing")]


def test_a_topic_without_a_broker_is_refused(deployment):
    with pytest.raises(ConfigurationError, match="topic is set, but broker is None"):
        deployment.start(deployment.app("orders", broker=None))

    assert deployment.recorded() == []


def test_the_removed_setting_names_the_command(deployment):
    with pytest.raises(ConfigurationError, match=r"no longer a setting.*move-outbox"):
        deployment.app(settings={"outbox.previous-destination": "redis:orders"})


class Export(Job, name="billing.export"): ...


@on_every_database
def test_a_script_cannot_enqueue_a_job_that_the_outboxs_group_would_drop(deployment):
    def app_with_job(group, **options):
        app = deployment.app("orders", group=group, events=[Step, Export], **options)
        app.subscriber("export", event_type=Export)(lambda _: exported.append(group))
        return app

    def commit_job(app):
        with app.session() as session, session.begin():
            enqueue(session, Export())

    exported = []
    deployment.serve(deployment.app("orders", roles="write,relay")).shutdown()
    script = app_with_job("billing", roles=[], settings={"durable.served-elsewhere": "shop"})

    with pytest.raises(ConfigurationError, match=r"no subscriber for job billing\.export"):
        commit_job(script)
    assert deployment.groups() == {"shop"}

    deployment.start(app_with_job("shop"))
    commit_job(script)
    eventually(lambda: exported == ["shop"])
