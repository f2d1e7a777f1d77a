"""The processes of a service's releases, which differ in the names of their subscribers."""

import itertools
import math
import signal
import sys
import threading
import time

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork
from pragmatic_ddd_app import Application, Router, Versioned
from pragmatic_ddd_cli import main
from tests.support.waiting import eventually

_ACCOUNTS = 10
_COMMIT_INTERVAL_SECONDS = 0.05
_HANDLER_SECONDS = 0.05  # so that a deploy meets unfinished events


class Base(orm.DeclarativeBase):
    pass


class Deposited(DomainEvent, name="bank.deposited"):
    number: int


class Account(Base, Versioned, AggregateRoot, name="bank.account"):
    __tablename__ = "accounts"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True, autoincrement=False)
    deposits: orm.Mapped[int]


class Handled(Base):
    __tablename__ = "handled"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    subscriber: orm.Mapped[str] = orm.mapped_column(sa.String(20))
    account: orm.Mapped[int]
    number: orm.Mapped[int]


def deposit(account_id: int, work: IUnitOfWork) -> None:
    account = work.get(Account, account_id)
    account.deposits += 1
    account.collect_event(Deposited(aggregate_id=account_id, number=account.deposits))


def release(url, names):
    router = Router()
    for name in names:
        router.subscriber(name)(_handler(name))
    engine = sa.create_engine(url)
    return Application.service("bank", engine, metadata=Base.metadata, routers=[router])


def _handler(name):
    def handle(event: Deposited, session: orm.Session) -> None:
        time.sleep(_HANDLER_SECONDS)
        session.add(Handled(subscriber=name, account=int(event.aggregate_id), number=event.number))

    return handle


def create(url):
    app = release(url, ["ledger"])
    Base.metadata.create_all(app.engine)
    with app.session() as session, session.begin():
        session.add_all(Account(id=number, deposits=0) for number in range(_ACCOUNTS))


def command(url, names, words):
    _run_command(release(url, names), words)


def worker(url, names, has_started):
    app = release(url, names)

    def report_start():
        eventually(lambda: app.is_running, seconds=math.inf)
        has_started.set()

    threading.Thread(target=report_start, daemon=True).start()
    _run_command(app, "run")


def _run_command(app, words):
    globals()["app"] = app
    sys.exit(main([*words.split(), "--app", f"{__name__}:app"]))


def web(url, names, has_started):
    """Commit events until SIGTERM."""
    signals = []
    signal.signal(signal.SIGTERM, lambda number, _frame: signals.append(number))
    app = release(url, names)
    app.start(roles=["write"])
    has_started.set()
    account_ids = itertools.cycle(range(_ACCOUNTS))
    while not signals:
        app.execute(deposit, next(account_ids))
        time.sleep(_COMMIT_INTERVAL_SECONDS)
    app.shutdown()
