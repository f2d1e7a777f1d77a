"""The soak's model and subscribers. Each subscriber records its effect in its own transaction."""

import datetime as dt
import random
import time

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd_app import (
    AggregateRoot,
    DomainEvent,
    Job,
    Retry,
    Router,
    Saga,
    Versioned,
    handles,
    invariant,
    starts_with,
)

PAYMENT_PERIOD = dt.timedelta(seconds=60)

_FAILURE_RATE = 0.05
_HANG_RATE = 0.002
_TIMEOUT = dt.timedelta(seconds=5)
_HANG_SECONDS = 15
_RETRY = Retry(max_delay=dt.timedelta(seconds=5))


class Base(orm.DeclarativeBase):
    pass


class Charged(DomainEvent, name="shop.account.charged"):
    number: int
    note: str


class OrderPlaced(DomainEvent, name="shop.order.placed"):
    pass


class OrderPaid(DomainEvent, name="shop.order.paid"):
    pass


class ReminderDue(DomainEvent, name="shop.order.reminder-due"):
    pass


class PaymentOverdue(DomainEvent, name="shop.checkout.payment-overdue"):
    pass


class CheckoutEnded(DomainEvent, name="shop.checkout.ended"):
    is_paid: bool


class SendMail(Job, name="shop.send-mail"):
    mail_id: int


class Sweep(Job, name="shop.sweep"):
    minute: int


class Account(Base, Versioned, AggregateRoot, name="shop.account"):
    __tablename__ = "accounts"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(36), primary_key=True)
    charges: orm.Mapped[int]

    @invariant("the number of charges cannot be negative")
    def has_valid_count(self) -> bool:
        return self.charges >= 0


class Order(Base, Versioned, AggregateRoot, name="shop.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(36), primary_key=True)
    placed_at: orm.Mapped[float] = orm.mapped_column(sa.Double)
    paid_at: orm.Mapped[float | None] = orm.mapped_column(sa.Double)


class Mail(Base):
    __tablename__ = "mails"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)


class Checkout(Base, Versioned, Saga, name="shop.checkout"):
    __tablename__ = "checkouts"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(36), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def placed(self, event: OrderPlaced) -> None:
        overdue = PaymentOverdue(aggregate_id=self.id)
        self.schedule_event(overdue, name="payment", after=PAYMENT_PERIOD)

    @handles(lambda event: event.aggregate_id)
    def paid(self, event: OrderPaid) -> None:
        self.collect_event(CheckoutEnded(aggregate_id=self.id, is_paid=True))
        self.complete()

    @handles(lambda event: event.aggregate_id)
    def overdue(self, event: PaymentOverdue) -> None:
        self.collect_event(CheckoutEnded(aggregate_id=self.id, is_paid=False))
        self.complete()


class Effect(Base):
    """One committed call of a subscriber. The ids of one key are in the order of the calls."""

    __tablename__ = "effects"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    subscriber: orm.Mapped[str] = orm.mapped_column(sa.String(20))
    key: orm.Mapped[str] = orm.mapped_column(sa.String(36))
    number: orm.Mapped[int]


class StatementLine(Base):
    """A row of the read model."""

    __tablename__ = "statement_lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    key: orm.Mapped[str] = orm.mapped_column(sa.String(36))
    number: orm.Mapped[int]


def _misbehave(session: orm.Session) -> None:
    """Sometimes fail or hang after writing, so that the write must be rolled back."""
    session.flush()
    draw = random.random()
    if draw < _HANG_RATE / 2:
        time.sleep(_HANG_SECONDS)
    elif draw < _HANG_RATE:
        session.execute(sa.select(sa.func.sleep(_HANG_SECONDS)))
    elif draw < _HANG_RATE + _FAILURE_RATE:
        raise RuntimeError("the partner has refused the request")


router = Router()
router.saga(Checkout, topic={PaymentOverdue: None}, concurrency=2)
router.cron("sweeps", "* * * * *", lambda tick: Sweep(minute=int(tick.timestamp()) // 60))


@router.subscriber("sweeps", timeout=_TIMEOUT)
def sweep(job: Sweep, session: orm.Session) -> None:
    session.add(Effect(subscriber="sweeps", key="", number=job.minute))


@router.subscriber("ledger", concurrency=2, timeout=_TIMEOUT, retry=_RETRY)
def book(event: Charged, session: orm.Session) -> None:
    session.add(Effect(subscriber="ledger", key=event.aggregate_id, number=event.number))
    _misbehave(session)


@router.subscriber("mail", concurrency=2, timeout=_TIMEOUT, retry=_RETRY)
def send_mail(job: SendMail, session: orm.Session) -> None:
    session.add(Effect(subscriber="mail", key=str(job.mail_id), number=1))
    _misbehave(session)


@router.subscriber("reminders")
def remind(event: ReminderDue, session: orm.Session) -> None:
    session.add(Effect(subscriber="reminders", key=event.aggregate_id, number=1))


@router.subscriber("checkouts")
def record_outcome(event: CheckoutEnded, session: orm.Session) -> None:
    session.add(Effect(subscriber="checkouts", key=event.aggregate_id, number=int(event.is_paid)))


@router.read_model("statements", tables=[StatementLine], batch_size=50)
def add_lines(events: list[Charged], session: orm.Session) -> None:
    for event in events:
        session.add(StatementLine(key=event.aggregate_id, number=event.number))
