"""Decides where a group starts in a topic for which the database has no position."""

from pragmatic_ddd.application.events.topic_log import TopicLog
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.positions import Position, Start


def first_positions(log: TopicLog, topic: str, start: Start | None) -> dict[str, Position]:
    """Return the broker's positions for the group, and the subscribers' choice where it has none.

    Raises:
        ConfigurationError: The group is new, the topic has messages, and nobody has chosen.
    """
    committed = log.committed()
    # Located before the check, so that it skips no message that arrives in between.
    chosen = log.locate(start or "earliest")
    if start is None and not committed and log.has_messages():
        raise ConfigurationError([f"{undecided_start(topic)}: {choose_start(topic)}"])
    return chosen | committed


def undecided_start(topic: str) -> str:
    """Return the problem of a topic whose start needs a choice."""
    return f"topic {topic} has earlier messages, and this service has no position in it"


def choose_start(topic: str) -> str:
    """Return the fix for ``undecided_start``."""
    return (
        'give its subscriber start="now" to skip them, or start="earliest" to handle them. If the '
        f"service has read it before, run `pragmatic-ddd topics seek {topic} --to TIME` with a "
        "time shortly before it stopped"
    )
