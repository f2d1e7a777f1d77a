"""A program that wires its outbox by hand, and so needs none of the durable tables."""

import contextlib

from sqlalchemy import orm

from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.outbox import (
    EagerOutboxPublisher,
    EventEncoding,
    OutboxRelay,
    OutboxRelayConfig,
)
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutbox, SqlAlchemyOutboxStore, make_sqlite_safe


class HandWiredProgram:
    """An outbox with a relay, an eager publisher, both or neither."""

    def __init__(self, engine, serializer, events, settings, *, has_relay=True, is_eager=True):
        self.engine = make_sqlite_safe(engine)
        self.store = SqlAlchemyOutboxStore(self.engine)
        self.session = orm.sessionmaker(self.engine)
        config = OutboxRelayConfig.bind(MappingConfigurationSource(settings))
        parts = {"store": self.store, "publisher": events, "config": config}
        relay = OutboxRelay(**parts)
        eager = EagerOutboxPublisher(**parts) if is_eager else None
        encoding = EventEncoding(serializer=serializer)
        self.outbox = SqlAlchemyOutbox(store=self.store, encoding=encoding, eager=eager)
        self.outbox.attach(self.engine)
        self.relay = relay
        self._events = events
        self._senders = []
        if has_relay:
            self._senders.append(relay)
        if eager is not None:
            self._senders.append(eager)
        self._started = contextlib.ExitStack()

    def __enter__(self):
        with contextlib.ExitStack() as stack:
            stack.callback(self.store.close)
            self._events.start()
            stack.callback(self._events.shutdown)
            for sender in self._senders:
                stack.enter_context(sender)
            self._started = stack.pop_all()
        return self

    def __exit__(self, *_):
        self.shutdown()

    def shutdown(self):
        self._started.close()
