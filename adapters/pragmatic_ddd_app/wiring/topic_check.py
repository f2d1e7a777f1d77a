"""Keeps all events of a versioned aggregate type on one topic, so that they stay in order.

No event class names its aggregate. The first commit of each pair therefore records it with its
topic, and each later start and first commit compares its own settings with that record.
"""

import shlex
import weakref
from collections.abc import Collection, Iterable, Iterator, Sequence

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.application.events import ConfigurableTopicResolver
from pragmatic_ddd.domain import Job
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import OutboxMessage
from pragmatic_ddd_app.wiring.messaging import Messaging
from pragmatic_ddd_sqlalchemy.errors import translated
from pragmatic_ddd_sqlalchemy.store.topic_rows import Route, TopicRows

_logger = get_logger(__name__)

_Pair = tuple[str, str]  # an aggregate type and an event type


class TopicCheck:
    """Implements ``ITopicCheck``. Thread-safe, because a lost update only repeats a check.

    Attributes:
        rows: The record.
        uses_record: Whether commits read and write it. Otherwise, only those of this process are
            compared, as in a test.
    """

    def __init__(self, messaging: Messaging, rows: TopicRows, *, uses_record: bool) -> None:
        self.rows = rows
        self.uses_record = uses_record
        self._messaging = messaging
        # A job has its own subscriber, and often its own topic.
        self._names = {event.event_type for event in messaging.events if not issubclass(event, Job)}
        # A custom resolver may answer differently for each tenant, so only its answers at one
        # moment can be compared.
        self._has_fixed_topics = type(messaging.resolver) is ConfigurableTopicResolver
        self._settled: frozenset[_Pair] = frozenset()
        self._accepted: frozenset[Route] = frozenset()
        self._inserting: weakref.WeakSet[sa.Transaction] = weakref.WeakSet()

    def check(self, connection: sa.Connection, messages: Sequence[OutboxMessage]) -> None:
        pairs = {
            (message.aggregate_type, message.event_type)
            for message in messages
            if message.aggregate_version is not None
        }
        if pairs <= self._settled:
            return
        new = self.routes_of(pairs)
        self._settled |= pairs - _pairs_of(new)  # these are exempt
        if not new:
            return
        with translated(connection, self.rows.table):
            recorded = self.rows.read(connection) if self.uses_record else set()
            changed_types = {route.aggregate_type for route in new}
            routes = recorded | new | self._accepted
            self._reject({route for route in routes if route.aggregate_type in changed_types})
            self._accepted |= new
            if self.uses_record:
                self._record(connection, new, recorded)

    def check_start(self, connection: sa.Connection) -> None:
        """Raise ``ConfigurationError`` if the settings contradict the record."""
        recorded = self.rows.read(connection)
        self._reject(recorded)
        self._settled |= _pairs_of(recorded)

    def routes_of(self, pairs: Iterable[_Pair]) -> set[Route]:
        """Return what this process would record for those pairs that are not exempt."""
        return {
            Route(aggregate_type, event_type, topic if self._has_fixed_topics else None)
            for aggregate_type, event_type in pairs
            if (topic := self.topic_of(event_type)) is not None
        }

    def topic_of(self, event_type: str) -> str | None:
        """Return the topic of an event, unless it is unknown, a job, or in a foreign format."""
        if event_type not in self._names:
            return None
        try:
            (topic,) = self._messaging.topics([(event_type, None)])
        except Exception as error:  # noqa: BLE001  # a custom resolver must not fail the commit
            _logger.debug("could not resolve the topic of %s: %r", event_type, error)
            return None
        return None if topic in self._messaging.formats else topic

    def conflicts(self, routes: Collection[Route]) -> Iterator[Problem]:
        """Yield a problem for each aggregate type whose events this process could reorder."""
        for aggregate_type in sorted({route.aggregate_type for route in routes}):
            own = [route for route in routes if route.aggregate_type == aggregate_type]
            event_by_topic = {
                topic: event_type
                for event_type in sorted({route.event_type for route in own})
                if (topic := self.topic_of(event_type)) is not None
            }
            former = {route.topic for route in own if route.topic} - event_by_topic.keys()
            if len(event_by_topic) > 1:
                yield _split_problem(aggregate_type, event_by_topic)
            elif event_by_topic and former and self._has_fixed_topics:
                [(topic, event_type)] = event_by_topic.items()
                yield _moved_problem(aggregate_type, min(former), event_type, topic)

    def _reject(self, routes: Collection[Route]) -> None:
        if problems := [str(problem) for problem in self.conflicts(routes)]:
            raise ConfigurationError(problems)

    def _record(self, connection: sa.Connection, new: set[Route], recorded: set[Route]) -> None:
        """Insert the missing routes, and skip the others in later commits.

        An inserted route is read once more, because this transaction may be rolled back, and a
        concurrent one may have recorded another topic.
        """
        transaction = connection.get_transaction()
        if transaction is None:
            return
        if transaction not in self._inserting:  # otherwise, it may have read its own rows
            self._settled |= _pairs_of(new & recorded)
        if missing := new - recorded:
            self._inserting.add(transaction)
            self.rows.add(connection, missing)


def _pairs_of(routes: Iterable[Route]) -> set[_Pair]:
    return {(route.aggregate_type, route.event_type) for route in routes}


def _split_problem(aggregate_type: str, event_by_topic: dict[str, str]) -> Problem:
    sends = " and ".join(f"{event} to topic {topic}" for topic, event in event_by_topic.items())
    return Problem(
        f"{aggregate_type} would send {sends}, so its events could overtake each other",
        "give all its events one topic. To publish one of them on another topic too, add a "
        f"BroadcastSubscriber. If {aggregate_type} no longer raises one of them, delete the rows "
        "with that aggregate_type and event_type from the table outbox_topic",
    )


def _moved_problem(aggregate_type: str, former: str, event_type: str, topic: str) -> Problem:
    return Problem(
        f"{aggregate_type} has sent events to topic {former}, but this process would send "
        f"{event_type} to topic {topic}, where it could overtake them",
        "correct the topic settings. To move all its events, stop the service, and run "
        f"`pragmatic-ddd topics move {shlex.quote(aggregate_type)}` with the new settings",
    )
