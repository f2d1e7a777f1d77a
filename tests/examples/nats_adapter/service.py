"""A service on the NATS example, whose subscriber records each call in its transaction."""

import punq
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from examples.nats_adapter import NatsEventManager
from pragmatic_ddd import AggregateRoot, DomainEvent, IEventManager
from pragmatic_ddd_app import Application, Router, Versioned


class Base(DeclarativeBase):
    pass


class Counted(DomainEvent, name="tally.counter.counted"):
    number: int


class Counter(Base, Versioned, AggregateRoot, name="tally.counter"):
    __tablename__ = "counter"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    total: Mapped[int] = mapped_column(default=0)

    def count(self) -> None:
        self.total += 1
        self.collect_event(Counted(aggregate_id=str(self.id), number=self.total))


applied = sa.Table(
    "applied",
    Base.metadata,
    sa.Column("position", sa.Integer, primary_key=True),
    sa.Column("counter", sa.Integer, nullable=False),
    sa.Column("number", sa.Integer, nullable=False),
)
router = Router()


@router.subscriber("recorder", topic="tally")
def record(event: Counted, session: Session) -> None:
    session.execute(applied.insert().values(counter=int(event.aggregate_id), number=event.number))


def create_app(engine: sa.Engine, nats_url: str, **options) -> Application:
    ports = punq.Container()
    ports.register(IEventManager, NatsEventManager, url=nats_url)
    options = {"routers": [router], "topic": "tally", "ports": ports, **options}
    return Application.service("tally", engine, metadata=Base.metadata, **options)


def publish(app: Application, counter_id: int, number: int) -> None:
    """Send an event without the outbox, so that only the consumer can deliver it."""
    app.event_manager.publish(Counted(aggregate_id=str(counter_id), number=number))


def create_source(engine: sa.Engine, nats_url: str, **options) -> Application:
    """Create a second service without subscribers, whose events the first one consumes."""
    ports = punq.Container().register(IEventManager, NatsEventManager, url=nats_url)
    options = {"events": [Counted], "topic": "tally", "ports": ports, **options}
    app = Application.service("source", engine, metadata=Base.metadata, **options)
    Base.metadata.create_all(engine)
    return app


def count(app: Application, counter_id: int) -> None:
    with app.session() as session, session.begin():
        counter = session.get(Counter, counter_id) or Counter(id=counter_id, total=0)
        session.add(counter)
        counter.count()


def applied_numbers(engine: sa.Engine) -> dict[int, list[int]]:
    """Return the numbers of each counter, in the order in which they were applied."""
    numbers: dict[int, list[int]] = {}
    with engine.connect() as connection:
        for row in connection.execute(applied.select().order_by(applied.c.position)):
            numbers.setdefault(row.counter, []).append(row.number)
    return numbers
