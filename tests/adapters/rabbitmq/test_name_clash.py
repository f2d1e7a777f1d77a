"""A topic and a consumer group that need an exchange of the same name."""

import pytest

from pragmatic_ddd.errors import ConfigurationError, EventPublishError
from pragmatic_ddd_rabbitmq import RabbitMqStartError, TopologyMode
from tests.adapters.rabbitmq.application import an_application, record
from tests.support.shops.events import OrderPaid
from tests.support.shops.rabbitmq import a_stored_event, an_event_manager, an_order_paid
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("rabbitmq")


def a_consumer(topic, group, handler=print, **changes):
    manager = an_event_manager(topic, consumer_group=group, **changes)
    manager.register_subscriber("packing", OrderPaid, handler)
    return manager


@pytest.mark.parametrize("suffix", ["", "-dead-letter"])
def test_a_clash_is_reported_before_anything_is_declared(space, suffix):
    topic = space.group + suffix
    consumer = a_consumer(topic, space.group)

    with pytest.raises(ConfigurationError, match="rename the consumer group"):
        consumer.start()
    (finding,) = consumer.diagnose([topic])

    assert (finding.severity, "rename the consumer group" in finding.fix) == ("error", True)
    space.client.exchange(topic, "direct")  # fails if the exchange exists


def test_a_clash_with_the_topic_of_another_service_does_not_advise_deleting_it(space):
    space.client.exchange(space.group, "topic")
    consumer = a_consumer(space.exchange, space.group)

    with pytest.raises(RabbitMqStartError, match="rename the consumer group") as caught:
        consumer.start()
    (finding,) = consumer.diagnose([space.exchange])

    assert "delete" not in str(caught.value)
    assert "rename the consumer group" in finding.fix


def test_publishing_to_the_exchange_of_the_own_group_fails(space):
    with (
        a_consumer(space.exchange, space.group) as manager,
        pytest.raises(EventPublishError, match="no other group could receive it"),
    ):
        manager.publish_to(space.group, a_stored_event(event_type="shop.order.placed"))


def test_a_publisher_without_subscribers_may_use_the_name(space):
    queue = space.keep_everything()

    with an_event_manager(space.exchange, consumer_group=space.exchange) as manager:
        manager.publish(an_order_paid())

    assert len(space.client.messages(queue)) == 1


def test_an_existing_topology_with_one_name_keeps_working(space):
    name, handled = space.also_group(space.exchange), []
    space.client.exchange(name)
    space.queue(name, "shop.order.paid")

    with a_consumer(name, name, handled.append, topology=TopologyMode.TRUST) as manager:
        manager.publish(an_order_paid())
        eventually(lambda: len(handled) == 1)


def test_a_clash_does_not_hide_the_other_findings(space):
    space.queue(f"{space.group}-1")

    clash, unused = a_consumer(space.group, space.group).diagnose([space.group])

    assert "rename the consumer group" in clash.fix
    assert "is not consumed" in unused.problem


def test_an_application_without_subscribers_may_use_the_name(space, tmp_path):
    queue, name = space.keep_everything(), space.exchange
    with an_application(space, tmp_path, group=name) as app, app:
        record(app, an_order_paid())
        assert app.wait_until_idle()
        findings = [finding for result in app.run_checks() for finding in result.findings]

    assert findings == an_event_manager(name, consumer_group=name).diagnose([name]) == []
    assert len(space.client.messages(queue)) == 1


def test_doctor_reports_the_clash_of_an_application_with_subscribers(space, tmp_path):
    with an_application(space, tmp_path, group=space.exchange) as app:
        app.subscriber("packing", event_type=OrderPaid, topic=space.exchange)(lambda _: None)
        (finding,) = [finding for result in app.run_checks() for finding in result.findings]

    assert "rename the consumer group" in finding.fix


def test_a_consuming_service_that_is_named_like_its_topic_does_not_start(space, tmp_path):
    with an_application(space, tmp_path, topic=space.group) as app:
        app.subscriber("packing", event_type=OrderPaid, topic=space.exchange)(lambda _: None)
        (finding,) = [finding for result in app.run_checks() for finding in result.findings]

        with pytest.raises(ConfigurationError, match=finding.problem), app:
            pass

    assert finding.severity == "error"
    assert "If the group has already run, rename the topic" in finding.fix


def test_a_service_with_only_subscribers_of_its_own_events_may_use_the_name(space, tmp_path):
    handled = []
    with an_application(space, tmp_path, group=space.exchange) as app:
        app.subscriber("packing", event_type=OrderPaid)(handled.append)
        with app:
            record(app, an_order_paid())
            eventually(lambda: handled)
            assert not [finding for result in app.run_checks() for finding in result.findings]
