"""Stores the own events and jobs that an earlier release has left unread on the broker.

It consumes like that release's worker, but only stores deliveries, and only for the stored
subscriptions. A message is acknowledged after its deliveries are committed, and a repeated one is
dropped, so it can be run again after an interruption.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Collection, Sequence

import sqlalchemy as sa

from pragmatic_ddd._loggers import get_logger
from pragmatic_ddd.application.capabilities import (
    IConsumesFromTopics,
    IHasDeadLetterQueue,
    IStoresMessages,
)
from pragmatic_ddd.application.diagnosis import counted
from pragmatic_ddd.application.durable.intake import Intake
from pragmatic_ddd.application.events.positions import keeps_events, positions_of, unsubscribe
from pragmatic_ddd.application.inputs.arguments import offers
from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd.errors import (
    ConfigurationError,
    InfrastructureError,
    OutboxStoreError,
    SubscriptionError,
)
from pragmatic_ddd.ports import IEventManager
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd_app.migration.backlog_ends import Arrivals, backlog_end, wait_for
from pragmatic_ddd_app.migration.former_routes import FormerRoute, FormerRoutes, consumed_events
from pragmatic_ddd_app.registry.subscriptions import Subscriptions
from pragmatic_ddd_app.runtime.own_copies import OwnCopyFilter
from pragmatic_ddd_app.wiring.outbox import Wiring
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.rows import utc

_logger = get_logger(__name__)

_SUBSCRIBER = "migration"
_KEEPS_EVENTS = (
    "the broker may keep the events of %s for this group, although they now come from the outbox "
    "(%s): if no subscriber names that topic, remove the group or its bindings from it"
)
_ADVICE = (
    "Nothing is lost: run the migration again when the broker works. If it is permanently gone, "
    "pass --skip-broker (skip_broker=True), and recover its events with `pragmatic-ddd resend`"
)


class BrokerBacklog:
    """The messages that the broker keeps for a group's stored subscriptions.

    Args:
        wiring: The application's outbox and broker. Its tables must be up to date.
        subscriptions: Its subscribers, which must not have been registered by this release.
        routes: The stored subscriptions.
    """

    def __init__(self, wiring: Wiring, subscriptions: Subscriptions, routes: FormerRoutes) -> None:
        self._wiring = wiring
        self._subscriptions = subscriptions
        self._routes = routes
        self._manager = wiring.messaging.new_event_manager()
        consumed = consumed_events(subscriptions)
        self._consumed_topics = {topic for topic, _ in consumed}
        self._abandoned = {(route.topic, route.name) for route in routes.own} - consumed

    def receive(self, has_missing_rows: Callable[[], bool]) -> None:
        """Consume until the present end of the topics.

        Args:
            has_missing_rows: Returns whether the outbox shows that more messages are to come.

        Raises:
            ConfigurationError: Own events are dead letters on the broker, or the group has lost its
                position.
            InfrastructureError: The broker or the database has failed.
        """
        try:
            self._consume(has_missing_rows)
            self._check_dead_letters()
        except OutboxStoreError:
            raise
        except InfrastructureError as error:
            raise InfrastructureError(
                f"cannot receive the own events of group {self._subscriptions.durable.group} that "
                f"are still on the broker: {error}. {_ADVICE}"
            ) from error

    def unsubscribe(self) -> None:
        """Keep own events from piling up for the group. A failure loses nothing, and is logged."""
        # A worker with other routers may consume the topic, and needs its position and bindings.
        undeclared = {name for _, name in self._routes.undeclared}
        for topic in sorted({topic for topic, _ in self._abandoned}):
            abandoned = {name for its_topic, name in self._abandoned if its_topic == topic}
            names = sorted(abandoned - undeclared)
            is_named = topic in self._consumed_topics
            try:
                unsubscribe(self._manager, topic, names, is_unused=not (is_named or undeclared))
            except InfrastructureError as error:
                _logger.warning(_KEEPS_EVENTS, topic, error)
                continue
            if undeclared and not is_named and keeps_events(self._manager):
                others = sorted({subscriber for subscriber, _ in self._routes.undeclared})
                _logger.warning(_KEEPS_EVENTS, topic, f"another worker may run {', '.join(others)}")

    def _consume(self, has_missing_rows: Callable[[], bool]) -> None:
        manager = self._manager
        storing = manager if offers(manager, IStoresMessages) else None
        if storing is None:  # it cannot have had subscribers
            return
        topics = sorted({route.topic for route in self._routes.own})
        for topic in topics:
            self._check_position(topic)
        arrivals = Arrivals({route.name for route in self._routes.own})
        end = backlog_end(manager, topics, has_missing_rows)
        if end.is_empty:
            return
        setup = self._subscriptions.durable
        _logger.info("group %s receives its backlog of %s", setup.group, topics)
        transactions = DeliveryTransactions(
            self._wiring.store.engine, setup.tables, setup.config.lease
        )
        with contextlib.closing(transactions):
            storing.store_with(self._intake(transactions, arrivals))
            _subscribe(manager, self._routes.own)
            manager.start()
            try:
                wait_for(end, manager, arrivals)
            finally:
                manager.shutdown()

    def _intake(self, transactions: DeliveryTransactions, arrivals: Arrivals) -> Intake:
        setup = self._subscriptions.durable
        deliveries = SqlAlchemyDeliveryStore(
            transactions,
            setup.tables,
            setup.group,
            setup.config.lease,
            event_names=setup.event_names,
        )
        own_copies = OwnCopyFilter(
            self._wiring.messaging.service.name,
            setup.group,
            self._subscriptions.declared,
            lambda events: deliveries.store(events).keys(),
        )

        def submit(events: Sequence[ReceivedEvent]) -> Collection[str]:
            with arrivals.storing(events):
                return own_copies.submit(events)

        return Intake(deliveries, submit)

    def _check_position(self, topic: str) -> None:
        """Refuse to read a topic again, because the purged deliveries would be repeated."""
        if (positions := positions_of(self._manager)) is None:
            return
        with positions.open(topic) as log:
            if not log.has_messages() or log.committed():
                return
        setup = self._subscriptions.durable
        deliveries = setup.tables.deliveries.c
        last_arrival = sa.select(sa.func.max(deliveries.created_at)).where(
            deliveries.consumer_group == setup.group, deliveries.topic == topic
        )
        # Without a time limit, because no index has the topic.
        read_at = self._wiring.store.internals.transactions.read(
            lambda connection: connection.scalar(last_arrival)
        )
        if read_at is not None:
            problem = (
                f"group {setup.group} last received from {topic} at "
                f"{utc(read_at):%Y-%m-%d %H:%M:%S} UTC, but the broker has no position for it: use "
                "the broker's tools to set one shortly before the last event that it had read, and "
                "run the migration again"
            )
            raise ConfigurationError([problem])

    def _check_dead_letters(self) -> None:
        """Refuse while a dead letter could be redriven only to a topic that is not consumed."""
        manager = self._manager
        if not self._abandoned or not offers(manager, IHasDeadLetterQueue):
            return
        queue = manager.dead_letter_queue()
        names = [
            letter.event_type
            for letter in queue.read()
            if (letter.topic, letter.event_type) in self._abandoned
        ]
        if names:
            problem = (
                f"group {queue.group} has {counted(len(names), 'dead letter')} of its own events "
                f"on the broker ({', '.join(sorted(set(names)))}), which no worker would receive "
                "after the migration: list them with `pragmatic-ddd dead-letters list`, redrive "
                "or discard each, and run the migration again"
            )
            raise ConfigurationError([problem])


def _subscribe(manager: IEventManager, routes: Collection[FormerRoute]) -> None:
    """Name the topics. The intake gets the events, so the handler is never called."""
    topics: dict[type[DomainEvent], set[str]] = defaultdict(set)
    for route in routes:
        topics[route.event].add(route.topic)
    for event, names in topics.items():
        manager.register_subscriber(_SUBSCRIBER, event, _reject_call)
        if offers(manager, IConsumesFromTopics):
            manager.consume_from(event.event_type, _SUBSCRIBER, sorted(names))


def _reject_call(event: DomainEvent) -> None:
    raise SubscriptionError(f"the event manager has not passed {event.event_type} to its intake")
