"""A process without a broker starts on the drained outbox of a service that has one."""

import pytest

from tests.support.warning_codes import warning_codes

pytestmark = pytest.mark.service("redis")

CODE = "outbox-without-broker"


@pytest.fixture(params=["one topic", "several topics", "a name", "no timers table"])
def serve_without_broker(request, deployment):
    """Run and stop a service with a broker. Return a function that does so without the broker."""
    name = {"outbox.destination": "production"} if request.param == "a name" else {}
    topics = {}
    program = "group:shop"
    if request.param == "several topics":
        deployment.serve(program).shutdown()  # a service with several topics leaves this record
        topics = {"event.topic.durable.step": f"shop{deployment.suffix}"}
    if request.param == "no timers table":
        deployment.execute("DROP TABLE durable_timer")
        program = "in-process"
    deployment.serve("redis:shop", name | topics, by_hand=program == "in-process").shutdown()
    return lambda settings: deployment.serve(program, name | settings).shutdown()


def test_it_is_admitted_with_one_warning(serve_without_broker, caplog):
    serve_without_broker({})
    serve_without_broker({})

    assert warning_codes(caplog) == [CODE]


def test_a_confirmed_removal_is_quiet(deployment, serve_without_broker, caplog):
    serve_without_broker({"outbox.previous-destination": f"redis:shop{deployment.suffix}"})
    serve_without_broker({})

    assert warning_codes(caplog) == []


def test_a_restart_before_the_first_event_needs_no_second_confirmation(deployment, caplog):
    deployment.serve("redis:shop").shutdown()
    confirmation = {"outbox.previous-destination": deployment.record()["present"]}

    deployment.start("group:shop", confirmation).shutdown()
    deployment.start("group:shop")

    assert warning_codes(caplog) == []


def test_the_record_shows_the_broker_without_any_receipt(deployment, caplog):
    deployment.start("redis:shop").shutdown()

    deployment.start("in-process")

    assert warning_codes(caplog) == [CODE]
