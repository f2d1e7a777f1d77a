"""A run with a broker: two workers handle the events of two writers.

One writer belongs to the service. The other is a second service with its own database, whose events
pass through the consumer, and keep arriving while the first database cannot commit.
"""

import functools
from pathlib import Path

import attrs
import sqlalchemy as sa
from sqlalchemy import orm

from tests.acceptance.faults.replicas.run import Run
from tests.acceptance.faults.replicas.service import OUTBOX, Base, Order, Service

_EVENTS = 2000
_OWN_ORDERS = range(10)
_PARTNER_ORDERS = range(10, 20)


class BrokerRun(Run):
    def __init__(self, service: Service, folder: Path) -> None:
        orders = len(_OWN_ORDERS) + len(_PARTNER_ORDERS)
        super().__init__(service.database_url, folder, events=_EVENTS, orders=orders)
        self.service = service
        self._partner = attrs.evolve(
            service, database_url=f"sqlite:///{folder}/partner.db", is_async=False, is_partner=True
        )
        self._partner_engine = sa.create_engine(self._partner.database_url, poolclass=sa.NullPool)

    def prepare(self) -> None:
        """Create the tables, the orders and the topic."""
        for engine, ids in ((self.engine, _OWN_ORDERS), (self._partner_engine, _PARTNER_ORDERS)):
            Base.metadata.create_all(engine)
            with orm.Session(engine) as session, session.begin():
                session.add_all(Order(id=order_id) for order_id in ids)
        self.wait(self.fork(self.service.create_topics).has_ended, "the topics")

    def _start_processes(self) -> None:
        work = functools.partial(self.service.work, self.folder, "relay,consume")
        partner_relay = functools.partial(self._partner.work, self.folder, "relay")
        self._workers = [self.start_program(program) for program in (work, work, partner_relay)]
        for service, order_ids in ((self.service, _OWN_ORDERS), (self._partner, _PARTNER_ORDERS)):
            write = functools.partial(service.write, order_ids, self._confirmed_file)
            self._writers.append(self.fork(write))

    def _stored(self) -> set[str]:
        stored: set[str] = set()
        for engine in (self.engine, self._partner_engine):
            with engine.connect() as connection:
                stored.update(connection.scalars(sa.select(OUTBOX.c.message_id)))
        return stored
