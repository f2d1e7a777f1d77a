"""Decides where a group starts in a topic for which the database has no position."""

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.events.topic_log import TopicLog
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.positions import Position, Start

_logger = get_logger(__name__)


def first_positions(log: TopicLog, topic: str, start: Start | None) -> dict[str, Position]:
    """Return the broker's positions for the group, or the subscribers' choice if it has none.

    Raises:
        ConfigurationError: It is not known which of the topic's messages the service wants.
    """
    if committed := log.committed():
        return adopted_positions(log, topic, committed, start)
    return chosen_positions(log, topic, start)


def chosen_positions(log: TopicLog, topic: str, start: Start | None) -> dict[str, Position]:
    """Like ``first_positions``, but ignore the group's positions on the broker."""
    # Located before the check, so that it skips no message that arrives in between.
    chosen = log.locate(start or "earliest")
    if start is None and log.has_messages():
        raise ConfigurationError([f"{undecided_start(topic)}: {choose_start(topic)}"])
    return chosen


def adopted_positions(
    log: TopicLog, topic: str, committed: dict[str, Position], start: Start | None
) -> dict[str, Position]:
    """Complete a group's positions. It has none in a partition where it has handled nothing.

    Raises:
        ConfigurationError: Such a partition has messages that the group may have chosen to skip.
    """
    earliest = log.locate("earliest")
    unread = earliest.keys() - committed.keys()
    if unread and start == "now":
        times = [position.last_ms for position in committed.values() if position.last_ms]
        recent = log.locate(min(times) if times else "now")
        if any(recent[name].offset > earliest[name].offset for name in unread):
            problem = (
                f"the group has a position in only some partitions of topic {topic}, and the "
                f"others have older messages: run `pragmatic-ddd topics seek {topic} --to TIME` "
                "with a time shortly before the last message that the service has read"
            )
            raise ConfigurationError([problem])
    _logger.info("the database has no position in topic %s, so the group's is adopted", topic)
    return earliest | committed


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
