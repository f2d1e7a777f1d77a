"""Finds the uses of ``formats`` that would lose, repeat or misdeliver events."""

from collections.abc import Collection, Iterator, Mapping, Sequence

from pragmatic_ddd.application.events.formats import TopicFormat
from pragmatic_ddd.application.inbox import OnceSubscriber
from pragmatic_ddd.ports import Delivery
from pragmatic_ddd_app.subscribers import Subscription


def subscriber_problem(
    one: Subscription,
    topics: Sequence[str],
    formats: Mapping[str, TopicFormat],
    *,
    is_durable: bool,
) -> str | None:
    """Return why a subscriber of these topics cannot receive foreign messages."""
    deduplicates = is_durable or one.inbox or isinstance(one.handler, OnceSubscriber)
    for topic, format_ in formats.items():
        if not deduplicates and any(map(format_.may_repeat, one.event_types)):
            return (
                f"Java sends each event to {topic} once per Java subscriber: pass "
                "Application(durable=True), inbox=True or JavaFormat(receive_as=...)"
            )
        if topic in topics and one.inbox == "watermark":
            return f"foreign messages on {topic} have no sequence position: use inbox=True"
        if topic in topics and one.delivery is Delivery.DELAYED and not is_durable:
            return (
                f"a delayed copy could reach the other consumers of {topic}: pass "
                "Application(durable=True), and use delay="
            )
    return None


def topic_problems(
    formats: Mapping[str, TopicFormat], used: Collection[str]
) -> Iterator[tuple[str, str]]:
    """Yield a problem and its fix for each format whose topic is probably misspelled."""
    for topic in sorted(formats.keys() - set(used)):
        yield (
            f"formats names the topic {topic!r}, but the service uses only {', '.join(used)}",
            f"correct the name, pass topic={topic!r} to a subscriber, or route an event to it",
        )
