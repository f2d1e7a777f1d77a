"""A program's own adapter keeps out processes without a broker, and no other process."""

import pytest

from pragmatic_ddd_local import InMemoryEventManager
from tests.adapters.app.runtime.destination.deployment import is_refused
from tests.support.custom_broker import CustomBroker, custom_broker, topics_with
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes

CUSTOM = "custom-broker"


class Renamed(CustomBroker):
    config_prefix = "renamed"


class WithTopicDestination(CustomBroker):
    _has_topic_destination = True


class Forwarding:
    def __init__(self, inner):
        self._inner = inner

    def __getattr__(self, name):
        return getattr(self._inner, name)


def options_for(event_manager):
    return {"event_manager": event_manager, "routers": []}


def start(deployment, event_manager=None, settings=()):
    options = options_for(event_manager or custom_broker("orders"))
    return deployment.start("custom:shop", settings, **options)


def receipt(deployment, label):
    eventually(lambda: deployment.row(label).status == "SENT")
    return deployment.row(label).receipt


def serve(deployment, event_manager=None, settings=()):
    app = start(deployment, event_manager, settings)
    assert receipt(deployment, deployment.commit(app)).startswith("custom:")
    return app


@pytest.mark.parametrize(
    "event_manager",
    [
        custom_broker("orders"),
        lambda serializer: Forwarding(custom_broker("orders")(serializer)),
        lambda serializer: CustomBroker(serializer, topics_with("orders", jobs="jobs")),
    ],
    ids=["one topic", "wrapped", "several topics"],
)
def test_a_process_without_a_broker_cannot_take_its_rows(deployment, event_manager):
    production = serve(deployment, event_manager)
    assert deployment.try_start("group:shop", event_manager=InMemoryEventManager) is None
    production.shutdown()
    label = deployment.add_waiting_row()

    assert deployment.try_start("group:shop") is None
    assert deployment.try_start("in-process") is None

    assert deployment.row(label).status == "PENDING"
    assert deployment.record()["present"] == CUSTOM  # a stored format


def test_doctor_reports_the_refusal_only_without_a_broker(deployment):
    production = serve(deployment)

    (finding,) = [
        finding for finding in deployment.app("group:shop").diagnose() if CUSTOM in finding.problem
    ]

    assert finding.severity == "error"
    assert production.diagnose() == []


def test_a_drained_outbox_is_taken_with_a_warning_and_returns(deployment, caplog):
    serve(deployment).shutdown()
    stray = deployment.serve("group:shop")
    assert warning_codes(caplog) == ["outbox-without-broker"]

    start(deployment)

    eventually(lambda: is_refused(stray))


@pytest.mark.parametrize(
    "other",
    [custom_broker("invoices"), custom_broker("orders", Renamed)],
    ids=["another topic", "a renamed class"],
)
def test_custom_adapters_share_an_outbox_quietly(deployment, caplog, other):
    first = serve(deployment)
    second = start(deployment, other)
    first.shutdown()

    assert receipt(deployment, deployment.add_waiting_row()) != "custom:orders"
    assert deployment.try_start("group:shop") is None
    assert not is_refused(second)
    assert warning_codes(caplog) == []


@pytest.mark.parametrize(
    ("program", "settings", "options"),
    [
        pytest.param("redis:shop", {}, {}, marks=pytest.mark.service("redis"), id="built-in"),
        pytest.param(
            "custom:shop",
            {"outbox.destination": "production"},
            options_for(custom_broker("new")),
            id="a name",
        ),
        pytest.param(
            "custom:shop",
            {},
            options_for(custom_broker("new", WithTopicDestination)),
            id="a topic's destination",
        ),
    ],
)
def test_a_rolling_deploy_and_its_rollback_need_no_setting(
    deployment, caplog, program, settings, options
):
    old = serve(deployment)
    deployment.add_waiting_row(is_due=False)
    assert deployment.app(program, settings, **options).internals.compare_destination() is None

    new = deployment.start(program, settings, **options)
    restarted = start(deployment)

    assert deployment.record()["present"] != CUSTOM
    assert not any(map(is_refused, [old, new, restarted]))
    assert restarted.internals.compare_destination() is None
    new.shutdown()
    eventually(lambda: deployment.record()["present"] == CUSTOM)
    assert warning_codes(caplog) == []


def test_a_first_broker_starts_while_the_release_without_one_runs(deployment, caplog):
    old = deployment.serve("group:shop")

    deployment.start("group:shop", event_manager=custom_broker("orders"))

    assert not is_refused(old)
    old.shutdown()
    eventually(lambda: deployment.record()["present"] == CUSTOM)
    assert deployment.try_start("in-process") is None
    assert warning_codes(caplog) == []


def test_a_confirmed_removal_of_the_broker_stops_its_senders(deployment):
    old = serve(deployment)

    deployment.start("group:shop", {"outbox.previous-destination": CUSTOM})

    eventually(lambda: is_refused(old))


def test_a_script_without_roles_and_an_in_process_double_still_start(deployment, caplog):
    class Double(InMemoryEventManager):
        pass

    serve(deployment)

    script = deployment.start("group:shop", roles=[])
    assert receipt(deployment, deployment.commit(script)) == "custom:orders"
    deployment.start("in-process", event_manager=Double)
    assert warning_codes(caplog) == []


def test_an_in_process_double_does_not_keep_out_a_process_without_a_broker(deployment, caplog):
    def double(serializer):
        return Forwarding(InMemoryEventManager(serializer))

    deployment.serve("in-process", event_manager=double)

    assert deployment.try_start("in-process") is not None
    assert warning_codes(caplog) == []


def test_a_hand_wired_one_starts_without_the_durable_tables(deployment, caplog):
    deployment.execute("DROP TABLE durable_timer")
    deployment.serve("in-process").shutdown()
    label = deployment.add_waiting_row()

    deployment.start("custom:shop", by_hand=True, event_manager=custom_broker("orders"))

    assert receipt(deployment, label) == "custom:orders"
    assert warning_codes(caplog) == []


def test_a_destination_with_a_topic_refuses_another_topic(deployment):
    serve(deployment, custom_broker("orders", WithTopicDestination))
    mistyped = options_for(custom_broker("odrers", WithTopicDestination))

    assert deployment.try_start("custom:shop", **mistyped) is None
    assert deployment.record()["present"] == "broker:custom:orders"  # a stored format
