"""Every allowed pair of subscriber options keeps the guarantees under the same failing workload.

Each pair is one subscriber. Three seeds in a row give each pair every style of handler.
"""

import inspect
import itertools
import random
import time
from collections import Counter

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.application.durable import rate_limiter
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd_app import RateLimit, Retry, Router
from tests.adapters.sqlalchemy.deliveries.pair_workload import (
    MANUAL_METER,
    METERS,
    READINGS_PER_METER,
    Base,
    Fault,
    MeterRead,
    OutageError,
    ReadMeter,
    RejectedError,
    Style,
    Subscriber,
    Workload,
    planned_faults,
)
from tests.support.databases import own_database, start_in_wal_mode
from tests.support.durable.service import HOUR, MILLISECOND, rows

DEPENDENCY = "dependency"
APPLICATIONS = 3
STALL_SECONDS = 120
MAX_CALLS_FOR_OTHERS = 100
READINGS_PER_COMMIT = 4
QUICK_RETRY = Retry(first_delay=10 * MILLISECOND)
SPECIAL_RETRY = attrs.evolve(QUICK_RETRY, give_up_on=[RejectedError], pause_on=[OutageError])


@attrs.frozen
class Option:
    """Arguments of the decorator, and the faults that only a subscriber with them can survive."""

    arguments: dict[str, object]
    faults: tuple[Fault, ...] = ()


OPTIONS = {
    "allow_commit": Option({"allow_commit": True}),
    "batch_size": Option({"batch_size": 5}),
    "burst": Option({"rate_limit": RateLimit(600, per=HOUR / 60, burst=10)}),
    "concurrency": Option({"concurrency": 3}),
    "condition": Option({"condition": lambda event: event.number % 3 != 2}),
    "delay": Option({"delay": 100 * MILLISECOND}),
    "depends_on": Option({"depends_on": [DEPENDENCY]}),
    "fair_by": Option({"fair_by": "tenant"}),
    "latest_only": Option({"latest_only": True}),
    # A long period lets a call start long after its turn, as it does on a slow machine.
    "rate_limit": Option({"rate_limit": RateLimit(600, per=HOUR / 60)}),
    "retry": Option({"retry": SPECIAL_RETRY}, (Fault.REJECTED, Fault.OUTAGE)),
    "timeout": Option({"timeout": HOUR}, (Fault.HANG,)),
    "unordered": Option({"ordered": False}),
}
REJECTED_PAIRS = [
    ("condition", "latest_only"),
    ("latest_only", "unordered"),
]
# A burst changes only the times of the turns, so the other seeds suffice for its other pairs.
BURST_PAIRS_IN_CI = [("burst", "concurrency"), ("burst", "fair_by")]
# `event_type` and `topic` select the events.
NOT_OPTIONS = {"self", "name", "event_type", "topic", "start"}

ALLOWED_PAIRS = [
    (first, second)
    for first, second in itertools.combinations(sorted(OPTIONS), 2)
    if (first, second) not in REJECTED_PAIRS
    and OPTIONS[first].arguments.keys().isdisjoint(OPTIONS[second].arguments)
]


def arguments_of(names):
    return {key: value for name in names for key, value in OPTIONS[name].arguments.items()}


def test_the_table_has_every_option_of_the_decorator():
    parameters = inspect.signature(Router.subscriber).parameters

    assert arguments_of(OPTIONS).keys() == parameters.keys() - NOT_OPTIONS


@pytest.mark.parametrize("pair", REJECTED_PAIRS, ids="+".join)
def test_the_pairs_that_are_left_out_are_rejected(pair):
    declare = Router().subscriber("pair", event_type=MeterRead, **arguments_of(pair))

    with pytest.raises(SubscriptionError, match="remove"):
        declare(lambda _event, _session: None)


def runs():
    """CI runs the first part of the first seed, on SQLite."""
    databases = ["sqlite", "postgresql", "mariadb"]
    for name, seed, part in itertools.product(databases, range(3), range(APPLICATIONS)):
        marks = [] if name == "sqlite" else [pytest.mark.service(name)]
        if (name, seed, part) != ("sqlite", 0, 0):
            marks.append(pytest.mark.slow)
        yield pytest.param(name, seed, part, marks=marks, id=f"{name}-seed{seed}-part{part}")


@pytest.fixture
def database(request, tmp_path):
    with own_database(request.param, tmp_path) as url:
        engine = sa.create_engine(url)
        # Without WAL, two busy workers and the polling of this test take several times as long.
        start_in_wal_mode(engine)
        yield engine
        engine.dispose()


@pytest.fixture
def _short_booking_horizon(monkeypatch):
    """Make a claim end without a turn, as it does with a limit that is too slow for this test."""
    monkeypatch.setattr(rate_limiter, "_HORIZON", 0.025)
    monkeypatch.setattr(rate_limiter, "_CLAIM_TIME", 0.02)


@pytest.mark.timeout(600)
@pytest.mark.usefixtures("_short_booking_horizon")
@pytest.mark.parametrize(("database", "seed", "part"), list(runs()), indirect=["database"])
@pytest.mark.extended
def test_each_pair_keeps_order_applies_events_once_and_starves_no_aggregate(
    database, seed, part, new_engine, time_out
):
    generator = random.Random(f"{seed} {part}")
    workload = Workload(database, subscribers_of(generator, seed, part))
    worker = workload.new_worker(new_engine(), time_out)
    leaving_worker = workload.new_worker(new_engine(), time_out)
    Base.metadata.create_all(database)
    meters = [*METERS] * READINGS_PER_METER
    generator.shuffle(meters)
    started_at = time.monotonic()

    with worker:
        with leaving_worker:
            for start in range(0, len(meters), READINGS_PER_COMMIT):
                publisher = generator.choice([worker, leaving_worker])
                workload.publish(publisher, meters[start : start + READINGS_PER_COMMIT])
            finish_deliveries(workload, worker, share=0.5)
        finish_deliveries(workload, worker, share=1)
        assert effect_problems(workload) == []
        assert starved_under_steady_traffic(workload, worker) == []

    assert call_problems(workload, started_at) == []
    # Only a job's own transaction stores a row that is sent from the start.
    query = "SELECT DISTINCT event_type FROM outbox_message WHERE sent_at = created_at"
    assert (ReadMeter.event_type,) in rows(database, query)


def subscribers_of(generator, seed, part):
    common_faults = [Fault.ERROR, Fault.RETRY_LATER]
    dependency_faults = planned_faults(generator, common_faults)
    subscribers = [Subscriber(DEPENDENCY, {"retry": QUICK_RETRY}, Style.THREAD, dependency_faults)]
    styles = list(Style)
    for index, pair in enumerate(ALLOWED_PAIRS[part::APPLICATIONS]):
        if seed == 0 and "burst" in pair and pair not in BURST_PAIRS_IN_CI:
            continue
        arguments = {"retry": QUICK_RETRY} | arguments_of(pair)
        needs_session = "allow_commit" in arguments
        style = Style.SESSION if needs_session else styles[(index + seed) % len(styles)]
        own_faults = [fault for name in pair for fault in OPTIONS[name].faults]
        faults = planned_faults(generator, common_faults + own_faults)
        subscribers.append(Subscriber("+".join(pair), arguments, style, faults))
    return subscribers


def subscribed_meters(workload):
    return [
        (subscriber, meter) for subscriber in workload.subscribers for meter in subscriber.meters
    ]


def finish_deliveries(workload, app, share):
    """Wait until this share of the deliveries is finished, and replay the planned dead letters."""
    expected = share * READINGS_PER_METER * len(subscribed_meters(workload))
    query = "SELECT subscriber, message_id, status, last_error FROM durable_delivery"
    finished = 0
    progressed_at = time.monotonic()
    while finished < expected:
        time.sleep(0.05)
        with workload.engine.connect() as connection:
            deliveries = connection.execute(sa.text(query)).all()
        unfinished = [row for row in deliveries if row.status not in ("DONE", "SKIPPED")]
        for name, message_id, status, error in unfinished:
            if status == "FAILED":
                assert error.startswith(RejectedError.__name__), f"{name}: {error}"
                app.subscribers.named(name).replay([message_id])
        if len(deliveries) - len(unfinished) > finished:
            finished = len(deliveries) - len(unfinished)
            progressed_at = time.monotonic()
        is_stalled = time.monotonic() - progressed_at > STALL_SECONDS
        assert not is_stalled, f"these deliveries do not finish: {unfinished}"


def effect_problems(workload):
    effects = workload.effects()
    problems = []
    for subscriber, meter in subscribed_meters(workload):
        arguments = subscriber.arguments
        applied = effects[subscriber.name, meter]
        condition = arguments.get("condition", lambda _: True)
        expected = [
            number
            for number in range(1, READINGS_PER_METER + 1)
            if condition(MeterRead(aggregate_id=meter, number=number))
        ]
        has_key = meter != MANUAL_METER
        if has_key and arguments.get("latest_only"):
            expected = [number for number in expected[:-1] if number in applied] + expected[-1:]
        in_order = applied if has_key and arguments.get("ordered", True) else sorted(applied)
        if in_order != expected:
            problems.append(f"{subscriber.name} applied {applied} to {meter}, not {expected}")
    return problems


def starved_under_steady_traffic(workload, app):
    """Keep all queues filled, and return the aggregates that get no further effect.

    A subscriber's allowance is a number of calls, which does not depend on the machine's speed.
    """
    calls = {subscriber.name: subscriber.calls for subscriber in workload.subscribers}
    max_calls = {name: len(calls[name]) + MAX_CALLS_FOR_OTHERS for name in calls}
    starved = [(subscriber.name, meter) for subscriber, meter in subscribed_meters(workload)]
    while starved:
        names = {name for name, _ in starved}
        last_call_at = max(calls[name][-1].started_at for name in names)
        is_stalled = time.monotonic() - last_call_at > STALL_SECONDS
        if is_stalled or all(len(calls[name]) > max_calls[name] for name in names):
            break
        if needs_more_events(workload.engine, names):
            workload.publish(app, METERS)
        time.sleep(0.02)
        effects = workload.effects()
        starved = [key for key in starved if max(effects[key]) <= READINGS_PER_METER]
    return starved


def needs_more_events(engine, subscribers):
    """Return whether one of their aggregates has no event behind the one that may be running.

    A faster feed would build a backlog on a slow machine, and each retry would wait for it.
    """
    if rows(engine, "SELECT id FROM outbox_message WHERE status <> 'SENT'"):
        return False
    query = "SELECT subscriber, aggregate_id FROM durable_delivery WHERE seq IS NOT NULL"
    unfinished = Counter(rows(engine, query))
    aggregates = [meter for meter in METERS if meter != MANUAL_METER]
    return any(unfinished[name, meter] < 2 for name in subscribers for meter in aggregates)


def call_problems(workload, started_at):
    """Return the calls that were too large or too early. A slow machine only makes them later."""
    dependency = workload.subscribers[0]
    dependency_done_at = {(meter, number): at for at, meter, number in dependency.applied}
    clock_error = 0.005
    problems = []
    for subscriber in workload.subscribers:
        arguments = subscriber.arguments
        calls = sorted(subscriber.calls, key=lambda call: call.started_at)
        for index, call in enumerate(calls):
            earliest = {}
            if delay := arguments.get("delay"):
                published_at = max(workload.published_at[reading] for reading in call.readings)
                earliest["its delay"] = published_at + delay.total_seconds() - clock_error
            if limit := arguments.get("rate_limit"):
                turns = index - (limit.burst or 1) + 1
                earliest["its turn"] = started_at + turns * limit.per.total_seconds() / limit.calls
            if "depends_on" in arguments:
                earliest["its dependency"] = max(
                    dependency_done_at.get(reading, float("inf")) for reading in call.readings
                )
            problems += [
                f"{subscriber.name} got {call.readings} before {reason}"
                for reason, moment in earliest.items()
                if call.started_at < moment
            ]
            if len(call.readings) > arguments.get("batch_size", 1):
                problems.append(f"{subscriber.name} got too many events: {call.readings}")
    return problems
