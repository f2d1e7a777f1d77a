"""Released and current services can share a topic, in both directions."""

from pragmatic_ddd.application.event_origin import origin_of
from tests.compat.brokers import eventually, publish
from tests.compat.sample import RELEASES, released, wire_events, wire_messages


def test_released_messages_are_consumed(broker, broker_name):
    snapshots, handled = [released(release, broker_name) for release in RELEASES], []
    broker.start(handled.append)

    for kind in ("events", "dead_letters"):
        for snapshot in snapshots:
            for message in snapshot[kind]:
                broker.send(message)

    count = len(wire_events()) * len(RELEASES)
    eventually(lambda: len(handled) >= 2 * count)
    assert handled == wire_events() * 2 * len(RELEASES)
    assert [origin_of(event) for event in handled[:count]] == wire_messages() * len(RELEASES)
    assert [origin_of(event).headers.get("redriven") for event in handled[count:]] == [
        "true"
    ] * count


def test_current_messages_contain_everything_that_released_ones_did(broker, broker_name):
    publish(broker.start(), wire_messages())

    without_resends = {message["body"]: message for message in broker.read(broker.topic)}
    for release in RELEASES:
        events = released(release, broker_name)["events"]
        for current, old in zip(without_resends.values(), events, strict=True):
            known_headers = {name: current["headers"].get(name) for name in old["headers"]}
            assert {**current, "headers": known_headers} == old, release
