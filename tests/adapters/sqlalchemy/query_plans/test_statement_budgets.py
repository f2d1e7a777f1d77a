"""Statement budgets for frequent operations, excluding the statements that begin transactions.

A change that adds a statement must update its budget here.
"""

import datetime as dt
from collections.abc import Callable, Iterator
from typing import NamedTuple

import pytest

from tests.support.costs.application import Application, ReservationOnly
from tests.support.costs.databases import BenchDatabase, bench_database
from tests.support.costs.fill import Rows, refill
from tests.support.costs.orders import Order, OrderChanged
from tests.support.costs.publisher import NoPublisher
from tests.support.costs.rounds import of_clean_round, of_troubled_round, without_opening
from tests.support.sqlalchemy.databases import EVERY_DATABASE
from tests.support.sqlalchemy.statements import statements_of

_PATIENCE = dt.timedelta(seconds=30)


class Budget(NamedTuple):
    """The maximum number of statements on one database.

    Attributes:
        clean_round: A relay round of 200 confirmed messages: claim, verify and mark.
        troubled_round: A round with failures, a dead letter, and postponed and released rows.
        events_of_a_commit: Storing any number of aggregate events in a commit.
        recorded_event: Recording an event on a connection.
        eager_event: Storing one event, claiming it, and writing the result of its eager send.
        purge_batch: Purging one batch of old rows.
        chores: Rescheduling and measuring the backlog when there is nothing to do.
    """

    clean_round: int
    troubled_round: int
    events_of_a_commit: int
    recorded_event: int
    eager_event: int
    purge_batch: int
    chores: int


# RETURNING saves a separate SELECT.
_WITH_RETURNING = Budget(
    clean_round=3,
    troubled_round=7,
    events_of_a_commit=1,
    recorded_event=1,
    eager_event=2,
    purge_batch=2,
    chores=2,
)
_BUDGETS = {
    # On a server, each transaction of a relay or an eager publisher also sets its idle limit.
    "postgresql": _WITH_RETURNING._replace(clean_round=4),
    # Locking and updating take two statements, and a bulk INSERT returns no rows.
    "mariadb": Budget(
        clean_round=6,
        troubled_round=14,
        events_of_a_commit=3,
        recorded_event=1,
        eager_event=7,  # the claim follows the commit
        purge_batch=2,
        chores=2,
    ),
    # A round reads before it takes the write lock.
    "sqlite": _WITH_RETURNING._replace(clean_round=4, troubled_round=8),
}


@pytest.fixture(params=EVERY_DATABASE)
def database(request: pytest.FixtureRequest) -> Iterator[BenchDatabase]:
    level = "READ COMMITTED" if request.param == "mariadb" else None
    with bench_database(request.param, isolation_level=level) as database:
        database.store().backlog()  # the first connection runs extra set-up statements
        yield database


@pytest.fixture
def application(database: BenchDatabase) -> Iterator[Application]:
    with Application.on(database) as application:
        application.open_orders(["order-1", "order-2"])
        yield application


def _check(statements: list[str], budget: int) -> None:
    numbered = "\n".join(f"{n}. {sql}" for n, sql in enumerate(statements, 1))
    assert statements, "nothing was counted"
    assert len(statements) <= budget, f"{len(statements)} statements, not {budget}:\n{numbered}"


def _executed(database: BenchDatabase, work: Callable[[], object]) -> list[str]:
    with statements_of(database.engine) as statements:
        work()
    return without_opening(statements)


def _about_the_outbox(database: BenchDatabase, work: Callable[[], object]) -> list[str]:
    """Return the executed statements, except those on the orders table."""
    about_orders = (f"{database.orders.name} ", f"{database.orders.name}.")
    return [
        sql for sql in _executed(database, work) if not any(words in sql for words in about_orders)
    ]


def test_a_clean_round_of_the_relay(database: BenchDatabase) -> None:
    _check(of_clean_round(database), _BUDGETS[database.kind].clean_round)


def test_a_round_with_failures(database: BenchDatabase) -> None:
    _check(of_troubled_round(database), _BUDGETS[database.kind].troubled_round)


@pytest.mark.parametrize("events", [1, 20])
def test_the_events_of_a_commit(
    database: BenchDatabase, application: Application, events: int
) -> None:
    eager = ReservationOnly(application.eager(NoPublisher()))
    units_of_work = application.units_of_work(eager)

    def change() -> None:
        with units_of_work() as work:
            for order_id in ("order-1", "order-2"):
                for _ in range(events):
                    work.get(Order, order_id).change_and_tell()
            work.commit()

    statements = _about_the_outbox(database, change)

    assert database.unsent() == 2 * events
    _check(statements, _BUDGETS[database.kind].events_of_a_commit)


def test_an_eager_commit_including_its_result(
    database: BenchDatabase, application: Application
) -> None:
    budget = _BUDGETS[database.kind]
    application.store.check_may_send()  # reads the table only the first time
    with application.eager(NoPublisher()) as eager:
        units_of_work = application.units_of_work(eager)

        def change() -> None:
            with units_of_work() as work:
                work.get(Order, "order-1").change_and_tell()
                work.commit()
            assert eager.wait_until_idle(_PATIENCE)

        change()  # the first single statement also checks the listeners
        everything = _executed(database, change)
        database.check_all_sent()
        about_the_outbox = _about_the_outbox(database, change)

    _check(about_the_outbox, budget.eager_event)
    # The order is read and written, as it would be without an event.
    _check(everything, budget.eager_event + 2)


def test_an_event_recorded_on_a_connection(
    database: BenchDatabase, application: Application
) -> None:
    with database.engine.begin() as connection:
        recorder = application.outbox(None).recorder(connection)

        def record() -> None:
            recorder.record("bench.order", "1", OrderChanged(aggregate_id="1", step=1))

        record()  # the first call queries the server's packet limit
        statements = _executed(database, record)

    _check(statements, _BUDGETS[database.kind].recorded_event)


def test_a_batch_of_the_purge(database: BenchDatabase) -> None:
    store = database.store()
    refill(database, Rows(count=500, status="SENT"))

    def purge() -> None:
        assert store.purge(older_than=dt.timedelta(), batch_size=200) == 200

    purge()  # the first batch of a series also looks for an archive
    statements = _executed(database, purge)

    _check(statements, _BUDGETS[database.kind].purge_batch)


def test_idle_maintenance(database: BenchDatabase) -> None:
    store = database.store()
    refill(database, Rows(count=200, status="SENT"))

    def look_after() -> None:
        store.reschedule()
        store.backlog()

    look_after()  # the first single statement also checks the listeners
    _check(_executed(database, look_after), _BUDGETS[database.kind].chores)
