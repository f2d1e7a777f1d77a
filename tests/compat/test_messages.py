"""Released and current services can share a topic, in both directions."""

from pragmatic_ddd.application.event_origin import origin_of
from tests.compat.brokers import publish, wait_until
from tests.compat.sample import released, wire_events, wire_messages


def test_released_messages_are_consumed(broker, broker_name):
    snapshot, handled = released(broker_name), []
    broker.start(handled.append)

    for message in [*snapshot["events"], *snapshot["dead_letters"]]:
        broker.send(message)

    wait_until(lambda: len(handled) >= 4)
    assert handled == wire_events() * 2
    assert [origin_of(event) for event in handled[:2]] == wire_messages()
    assert [origin_of(event).headers.get("redriven") for event in handled[2:]] == ["true"] * 2


def test_current_messages_contain_everything_that_released_ones_did(broker, broker_name):
    publish(broker.start(), wire_messages())

    without_resends = {message["body"]: message for message in broker.read(broker.topic)}
    for current, old in zip(without_resends.values(), released(broker_name)["events"], strict=True):
        known_headers = {name: current["headers"].get(name) for name in old["headers"]}
        assert {**current, "headers": known_headers} == old
