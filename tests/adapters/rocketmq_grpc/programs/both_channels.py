"""Runs in the environment that has the remoting client."""

import json

from tests.support.shops.rocketmq import a_stored_event, an_event_manager, warm_up


def publish(topic, prefix, numbers, aggregates, padding, event_type):  # noqa: PLR0917  # a program has no keywords
    with an_event_manager(topic, sender="native") as events:
        warm_up(events)
        for number in numbers:
            for index, aggregate in enumerate(aggregates):
                body = json.dumps({"aggregate_id": aggregate, "total": number})
                events.publish_stored(
                    a_stored_event(
                        message_id=f"{prefix}-{number}-{index}",
                        aggregate_id=aggregate,
                        event_type=event_type,
                        payload=(body + " " * padding).encode(),
                    )
                )
