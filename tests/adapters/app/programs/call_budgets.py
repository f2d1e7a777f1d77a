"""The program of ``test_call_budgets.py``: counts the calls in each step of an event's path."""

import gc
import json
import sys
from collections import Counter

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork
from pragmatic_ddd.application.durable.processing import DeliveryProcessor
from pragmatic_ddd.application.outbox.eager.publisher import Coordinator, EagerWorker
from pragmatic_ddd_app import Application, Versioned
from pragmatic_ddd_app.runtime.own_work import OwnWork
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from tests.support.custom_broker import custom_broker
from tests.support.waiting import eventually

# The names are the same in psycopg, where they are Python functions, and in sqlite3.
_STATEMENT_METHODS = {"Cursor.execute", "Cursor.executemany"}
# PyMySQL sends everything through this method, so each round trip counts, also COMMIT and ROLLBACK.
_ROUND_TRIP_METHODS = {"Connection._execute_command"}

_STEPS = {
    "command": (Application, "execute"),
    "delivery": (EagerWorker, "_send"),
    "handler": (DeliveryProcessor, "process"),
}
_STEPS_WITH_BROKER = _STEPS | {
    "claim": (Coordinator, "_claim_rows"),
    "send": (EagerWorker, "_send"),
    "delivery": (OwnWork, "_store_and_mark"),
    "release": (SqlAlchemyDeliveryStore, "release"),
}


class Base(orm.DeclarativeBase):
    pass


class Paid(DomainEvent, name="budgets.paid"):
    amount: int


class Order(Base, Versioned, AggregateRoot, name="budgets.order"):
    __tablename__ = "orders"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    paid: orm.Mapped[int]

    def pay(self, amount: int) -> None:
        self.paid += amount
        self.collect_event(Paid(aggregate_id=self.id, amount=amount))


class Receipt(Base):
    __tablename__ = "receipts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    amount: orm.Mapped[int]


def pay_order(order_id: int, work: IUnitOfWork) -> None:
    work.get(Order, order_id).pay(10)


def profiled(method, samples, counted):
    """Wrap a method, so that each call adds a sample of its work on its own thread.

    Unlike ``count_calls``, it omits C functions, and keeps the counts of modules apart.
    """

    def wrapper(*arguments, **options):
        calls = Counter()
        statements = 0

        def note(frame, event, function):
            nonlocal statements
            if event == "call":
                calls[frame.f_globals.get("__name__", frame.f_code.co_filename)] += 1
                if frame.f_code.co_qualname in counted:
                    statements += 1
            elif event == "c_call" and function.__qualname__ in counted:
                statements += 1

        sys.setprofile(note)
        try:
            return method(*arguments, **options)
        finally:
            sys.setprofile(None)
            samples.append({"calls": calls.total(), "statements": statements, "modules": calls})

    return wrapper


def print_samples(url, events):
    """Pass events through a service one at a time, and print the samples of each step as JSON."""
    engine = sa.create_engine(url)
    has_broker = engine.driver == "pymysql"
    samples = {}
    counted = _ROUND_TRIP_METHODS if has_broker else _STATEMENT_METHODS
    for step, (owner, name) in (_STEPS_WITH_BROKER if has_broker else _STEPS).items():
        samples[step] = []
        setattr(owner, name, profiled(getattr(owner, name), samples[step], counted))

    app = Application.service(
        "budgets",
        engine,
        metadata=Base.metadata,
        events=[Paid],
        event_manager=custom_broker("budgets") if has_broker else None,
    )
    handled = []

    @app.subscriber("receipts")
    def add_receipt(event: Paid, session: orm.Session) -> None:
        session.add(Receipt(amount=event.amount))
        handled.append(event)

    Base.metadata.create_all(engine)
    with app.session() as session, session.begin():
        session.add(Order(id=1, paid=0))

    gc.disable()  # a collection would add the calls of finalizers
    with app:
        for _ in range(events):
            handled.clear()
            app.execute(pay_order, 1)
            eventually(lambda: handled)  # unlike the next line, it does not use the database
            # The next event must find an empty queue and an idle worker, or it takes another path.
            assert app.wait_until_idle()
    engine.dispose()
    print(json.dumps(samples))
