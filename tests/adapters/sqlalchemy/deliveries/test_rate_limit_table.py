"""The shared schedule of a rate limit, and which applications need its tables."""

import datetime as dt
import itertools
from concurrent.futures import ThreadPoolExecutor

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable.bursts import Burst
from pragmatic_ddd.application.durable.rate_limiter import RateLimiter, TurnRequest
from pragmatic_ddd.errors import OutboxSchemaError, OutboxStoreError
from pragmatic_ddd_app import RateLimit, Router
from pragmatic_ddd_sqlalchemy import (
    burst_ddl,
    burst_table,
    rate_limit_ddl,
    rate_limit_table,
    validate_schema,
)
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.deliveries.turn_schedule import SqlAlchemyTurnSchedule
from tests.support.durable.service import (
    HOUR,
    TABLES,
    Step,
    an_app,
    on_every_database,
    on_postgresql,
)
from tests.support.waiting import eventually

TABLE = rate_limit_table(sa.MetaData())
BURSTS = burst_table(sa.MetaData())
HOURLY = TurnRequest(turns=1, interval=3600.0, earliest=0.0, latest=0.5)
WITH_BURST = attrs.evolve(HOURLY, interval=5000.0, burst=Burst(5, 5000.0, even_interval=3600.0))


@pytest.fixture
def schedule_of(engine):
    with engine.begin() as connection:
        TABLE.drop(connection, checkfirst=True)
        BURSTS.drop(connection, checkfirst=True)
        for statement in rate_limit_ddl(engine.dialect.name) + burst_ddl(engine.dialect.name):
            connection.exec_driver_sql(statement)
    validate_schema(engine, TABLE)
    validate_schema(engine, BURSTS)
    transactions = DeliveryTransactions(engine, TABLES, HOUR)
    yield lambda group, name: SqlAlchemyTurnSchedule(transactions, TABLE, group, name)
    transactions.close()


@on_every_database
def test_concurrent_bookings_get_consecutive_turns(schedule_of):
    request = TurnRequest(turns=3, interval=100.0, earliest=50.0, latest=10_000.0)
    with ThreadPoolExecutor(4) as pool:
        bookings = sorted(pool.map(schedule_of("shop", "mail").book, [request] * 12))
    gaps = [later.first_turn - first.first_turn for first, later in itertools.pairwise(bookings)]
    assert gaps == pytest.approx([300] * 11)
    assert bookings[0].first_turn - bookings[0].clock.database_time == pytest.approx(50, abs=20)


@attrs.frozen
class WeightedRequest(TurnRequest):
    weight: int = 1


@on_postgresql
@pytest.mark.parametrize(("weight", "takes_shortcut"), [(1, True), (2, False)])
def test_a_request_with_an_unknown_field_takes_the_general_path(
    schedule_of, engine, weight, takes_shortcut
):
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))

    booking = schedule_of("shop", "mail").book(WeightedRequest(1, 3600.0, 0.0, 0.5, weight=weight))

    assert booking.is_granted
    assert any("WITH booked" in statement for statement in statements) is takes_shortcut


@on_every_database
def test_a_rejection_books_nothing_and_a_changed_limit_applies_at_once(schedule_of):
    schedule = schedule_of("shop", "mail")
    first = schedule.book(HOURLY)
    for _ in range(2):
        rejected = schedule.book(HOURLY)
        assert not rejected.is_granted
        assert rejected.first_turn - first.first_turn == pytest.approx(3600)
    assert schedule.book(attrs.evolve(HOURLY, interval=0.1)).is_granted
    assert not schedule.book(HOURLY).is_granted
    assert schedule_of("shop", "pdf").book(HOURLY).is_granted
    assert schedule_of("billing", "mail").book(HOURLY).is_granted


@on_every_database
def test_concurrent_processes_share_one_burst(schedule_of):
    with ThreadPoolExecutor(4) as pool:
        bookings = pool.map(lambda _: schedule_of("shop", "m" * 200).book(WITH_BURST), range(12))

    assert sum(booking.is_granted for booking in bookings) == 5
    assert schedule_of("shop", "pdf").book(WITH_BURST).is_granted


@on_every_database
def test_a_process_without_a_burst_waits_for_the_turns_that_a_burst_has_used(schedule_of):
    schedule = schedule_of("shop", "mail")
    for _ in range(3):
        assert schedule.book(WITH_BURST).is_granted

    rejected = schedule.book(HOURLY)

    assert rejected.first_turn - rejected.clock.database_time == pytest.approx(3 * 3600, abs=60)
    assert schedule.book(WITH_BURST).is_granted


@on_every_database
def test_a_booking_without_a_burst_voids_the_saved_turns(schedule_of):
    schedule = schedule_of("shop", "mail")
    assert schedule.book(WITH_BURST).is_granted
    assert schedule.book(attrs.evolve(HOURLY, interval=0.1)).is_granted

    assert not schedule.book(WITH_BURST).is_granted


@on_every_database
def test_a_smaller_burst_waits_for_the_turns_that_a_larger_one_has_used(schedule_of):
    schedule = schedule_of("shop", "mail")
    for _ in range(5):
        assert schedule.book(WITH_BURST).is_granted

    rejected = schedule.book(attrs.evolve(HOURLY, interval=4000.0, burst=Burst(2, 4000.0, 3600.0)))

    wait = rejected.first_turn - rejected.clock.database_time
    assert wait == pytest.approx(4 * 3600 + 4000, abs=60)


def daily_limiter(schedule, calls, burst=None):
    return RateLimiter(RateLimit(calls, per=dt.timedelta(days=1), burst=burst), schedule)


@on_every_database
@pytest.mark.parametrize(("burst", "calls_at_once"), [(12, 8), (6, 2)])
def test_a_raised_limit_has_its_burst_less_the_calls_already_made(
    schedule_of, engine, burst, calls_at_once
):
    schedule = schedule_of("shop", "mail")
    earlier = daily_limiter(schedule, 20, burst=6)
    assert all(earlier.reserve().is_granted for _ in range(4))

    raised = daily_limiter(schedule, 200, burst)
    for _ in range(calls_at_once):
        eventually(lambda: raised.reserve().is_granted)  # the last one can take a second

    assert not raised.reserve().is_granted
    assert not earlier.reserve().is_granted
    with engine.connect() as connection:
        assert connection.scalars(sa.select(TABLE.c.subscriber)).all() == ["mail"]
        assert connection.scalars(sa.select(BURSTS.c.burst_size)).all() == [burst]


@on_every_database
def test_a_raised_limit_without_a_burst_makes_up_for_the_calls_at_its_own_rate(schedule_of):
    schedule = schedule_of("shop", "mail")
    for _ in range(5):
        assert schedule.book(WITH_BURST).is_granted

    first, second = (schedule.book(attrs.evolve(HOURLY, interval=100.0)) for _ in range(2))

    assert first.first_turn - first.clock.database_time == pytest.approx(5 * 100, abs=20)
    assert second.first_turn == pytest.approx(first.first_turn, abs=0.001)


@on_every_database
def test_a_limit_without_a_burst_waits_at_the_earlier_rate_once_that_table_is_dropped(
    schedule_of, engine
):
    schedule = schedule_of("shop", "mail")
    for _ in range(5):
        assert schedule.book(WITH_BURST).is_granted
    BURSTS.drop(engine)

    rejected = schedule.book(attrs.evolve(HOURLY, interval=100.0))

    wait = rejected.first_turn - rejected.clock.database_time
    assert wait == pytest.approx(4 * 3600 + 100, abs=60)
    with pytest.raises(OutboxStoreError, match=BURSTS.name):
        schedule.book(WITH_BURST)


def calls_started(schedule, burst, seconds_from_now):
    """Book all turns that are free at a later time, and return their number."""
    request = TurnRequest(1, burst.interval, seconds_from_now, seconds_from_now + 0.5, burst)
    calls = 0
    while schedule.book(request).is_granted:
        calls += 1
    return calls


@on_every_database
def test_a_process_with_the_earlier_limit_does_not_renew_the_burst_of_a_raised_one(schedule_of):
    schedule = schedule_of("shop", "mail")
    earlier = Burst(2, 2000 / 9, 2000 / 10)  # 10 calls in 2,000 seconds
    raised = Burst(11, 2000 / 10, 2000 / 20)  # 20 calls
    assert calls_started(schedule, raised, 0) == 11
    assert calls_started(schedule, earlier, 1300) == 1

    later_calls = calls_started(schedule, raised, 1300) + calls_started(schedule, raised, 1900)

    assert 0 < later_calls <= 20 - 12


@pytest.mark.parametrize(
    "first",
    [Burst(10, 2000 / 11, 2000 / 20), Burst(1, 2000 / 20, 2000 / 20)],
    ids=["another burst", "no burst"],
)
def test_a_raised_limit_counts_the_calls_from_before_the_lower_one(schedule_of, first):
    schedule = schedule_of("shop", "mail")
    lower = Burst(2, 2000 / 9, 2000 / 10)
    raised = Burst(11, 2000 / 10, 2000 / 20)
    calls = sum(calls_started(schedule, first, seconds) for seconds in range(0, 1000, 101))
    calls += calls_started(schedule, lower, 1800)

    calls += calls_started(schedule, raised, 1900)

    assert 10 < calls <= 20


def test_a_limit_that_is_restored_much_later_applies_at_once(schedule_of):
    schedule = schedule_of("shop", "mail")
    lower = Burst(2, 2000 / 9, 2000 / 10)
    higher = Burst(11, 2000 / 10, 2000 / 20)
    assert calls_started(schedule, higher, 0) == 11
    assert calls_started(schedule, lower, 10_000) == 2

    assert calls_started(schedule, higher, 10_010) == 11 - 2


def test_the_largest_burst_can_be_booked(schedule_of):
    limit = RateLimit(1_000_000, per=dt.timedelta(days=366), burst=999_999)

    assert RateLimiter(limit, schedule_of("shop", "mail")).reserve().is_granted


@on_postgresql
def test_a_booking_is_one_statement(schedule_of, engine):
    schedule = schedule_of("shop", "mail")
    schedule.book(HOURLY)
    statements = []
    sa.event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    assert schedule.book(attrs.evolve(HOURLY, interval=0.1)).is_granted
    assert len(statements) == 1


def test_only_a_consumer_with_a_rate_limit_needs_the_table(new_engine, tmp_path):
    metadata = sa.MetaData()
    app = an_app(new_engine(f"sqlite:///{tmp_path}/new.db"), metadata=metadata)
    app.subscriber("pdf", event_type=Step)(lambda _: None)
    metadata.create_all(app.engine)
    assert TABLE.name not in metadata.tables

    app.subscriber("mail", event_type=Step, rate_limit=RateLimit(1, HOUR))(lambda _: None)
    assert TABLE.name in [table.name for table in app.tables]
    with pytest.raises(OutboxSchemaError, match=r"durable_rate_limit does not .* after declaring"):
        app.start()
    assert any(TABLE.name in finding.problem for finding in app.diagnose())
    app.start(roles="write")
    app.shutdown()

    metadata.create_all(app.engine)
    with app:
        assert app.is_running


def test_only_a_consumer_with_a_burst_needs_the_table_of_bursts(new_engine, tmp_path):
    metadata = sa.MetaData()
    app = an_app(new_engine(f"sqlite:///{tmp_path}/new.db"), metadata=metadata)
    app.subscriber("pdf", event_type=Step, rate_limit=RateLimit(9, HOUR))(lambda _: None)
    metadata.create_all(app.engine)
    assert BURSTS.name not in metadata.tables

    app.subscriber("mail", event_type=Step, rate_limit=RateLimit(9, HOUR, burst=3))(lambda _: None)
    assert app.tables.count(metadata.tables[TABLE.name]) == 1
    assert metadata.tables[BURSTS.name] in app.tables
    with pytest.raises(OutboxSchemaError, match=r"durable_burst does not .*burst_ddl.* a burst"):
        app.start()
    assert any(BURSTS.name in finding.problem for finding in app.diagnose())
    app.start(roles="write")
    app.shutdown()

    metadata.create_all(app.engine)
    with app:
        assert app.is_running


def test_a_router_adds_the_table_after_its_application_was_created(new_engine):
    metadata = sa.MetaData()
    router = Router()
    app = an_app(new_engine(), metadata=metadata, routers=[router])
    router.subscriber("mail", event_type=Step, rate_limit=RateLimit(1, HOUR))(lambda _: None)
    assert metadata.tables[TABLE.name] in app.tables
