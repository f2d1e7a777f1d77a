"""The application, whose release the environment selects. As a program, it creates its tables."""

import datetime as dt
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import Saga, handles, starts_with
from pragmatic_ddd_app import Application, Retry, RetryLater, Router
from pragmatic_ddd_sqlalchemy import Versioned
from tests.acceptance.e2e.lifecycle import model
from tests.support.brokers.catalogue import broker
from tests.support.brokers.topics import group_of

_RELEASE = model.Release.from_environment()


def _postpone_during_fault() -> None:
    if Path(_RELEASE.fault_file).exists():
        raise RetryLater(dt.timedelta(seconds=2))


class Checkout(model.Base, Versioned, Saga, name=_RELEASE.saga_name):
    __tablename__ = "checkouts"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(20), primary_key=True)
    calls: orm.Mapped[str] = orm.mapped_column(sa.Text, default="")  # the methods that have run

    @starts_with(lambda event: event.aggregate_id)
    def started(self, event: model.CheckoutStarted) -> None:
        self.calls += " started"
        timeout = dt.timedelta(seconds=event.timeout_seconds)
        overdue = model.PaymentOverdue(aggregate_id=self.id)
        self.schedule_event(overdue, name="payment", after=timeout)

    @handles(lambda event: event.aggregate_id)
    def paid(self, _event: model.PaymentReceived) -> None:
        _postpone_during_fault()
        self.calls += " paid"
        self.complete()

    @handles(lambda event: event.aggregate_id)
    def overdue(self, _event: model.PaymentOverdue) -> None:
        _postpone_during_fault()
        self.calls += " overdue"
        self.complete()


def _broker_arguments() -> dict[str, Any]:
    if _RELEASE.topic is None:
        return {}
    topic = _RELEASE.topic
    return {"broker": broker("rocketmq").url, "topic": topic, "group": group_of(topic)}


_router = Router()
# With a broker, another service can publish these events too; see the step ``restore``.
_TOPIC = _RELEASE.topic
_router.saga(
    Checkout,
    topic={model.CheckoutStarted: _TOPIC, model.PaymentReceived: _TOPIC} if _TOPIC else None,
)
app = Application.service(
    model.SERVICE,
    sa.create_engine(_RELEASE.database_url),
    metadata=model.Base.metadata,
    events=model.EVENTS,
    routers=[_router],
    **_broker_arguments(),
)


def _record(handler: str, event: model.OrderChanged, session: orm.Session) -> None:
    order_id = int(event.aggregate_id)
    session.add(model.JournalEntry(handler=handler, order_id=order_id, step=event.step))


@app.subscriber(_RELEASE.ledger_name, topic=_TOPIC, retry=Retry(give_up_on=[ValueError]))
def book(event: model.OrderChanged, session: orm.Session) -> None:
    if event.is_faulty and Path(_RELEASE.fault_file).exists():
        raise ValueError("this event fails until the fault is repaired")
    if int(event.aggregate_id) % 2:  # half of the orders get a backlog
        _postpone_during_fault()
    _record("ledger", event, session)


@app.subscriber("receipts", topic=_TOPIC, depends_on=[_RELEASE.ledger_name])
def write_receipt(event: model.OrderChanged, session: orm.Session) -> None:
    _record("receipts", event, session)


if _RELEASE.has_loyalty:

    @app.subscriber("loyalty", topic=_TOPIC)
    def award_points(_event: model.OrderChanged) -> None:
        pass

    @app.subscriber(_RELEASE.ledger_name, topic=_TOPIC)
    def count_view(_event: model.OrderViewed) -> None:
        pass


if __name__ == "__main__":
    model.Base.metadata.create_all(app.engine)
