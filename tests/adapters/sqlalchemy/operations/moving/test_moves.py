"""``subscribers rename`` and ``subscribers move`` keep a stopped service's work and its order."""

import contextlib
import datetime as dt
import sys
import types
from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd.application.durable.rate_limiter import RateLimiter
from pragmatic_ddd.errors import ConfigurationError, SubscriptionError
from pragmatic_ddd.ports.deliveries import DeliveryResult, DeliveryStatus, Registration
from pragmatic_ddd.ports.message_headers import PREVIOUS_PLACE
from pragmatic_ddd_app import RateLimit, Retry
from pragmatic_ddd_app.moves import ApplicationMoves
from pragmatic_ddd_sqlalchemy import read_model_table
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.deliveries.turn_schedule import SqlAlchemyTurnSchedule
from pragmatic_ddd_sqlalchemy.durable.tables import burst_table, hashed_key, rate_limit_table
from pragmatic_ddd_sqlalchemy.operations.moving import deliveries, sagas
from pragmatic_ddd_sqlalchemy.read_models.states import ReadModelPhase, start_of
from tests.adapters.app.handlers.test_handler_timeouts import ASYNC_DRIVERS
from tests.adapters.cli.test_commands import cli
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import (
    GROUP,
    HOUR,
    TABLES,
    Echo,
    Step,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    pass_time,
    publish,
    rows,
)
from tests.support.durable.store_steps import claim, events, finish, labels
from tests.support.durable.workflow import (
    Begun,
    Moved,
    Trip,
    a_saga_app,
    idle,
    logs,
    make_due,
    send,
)
from tests.support.waiting import eventually

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

RENAME = "rename old new --yes"
RENAME_SAGA = "rename durable.trip durable.tour --yes"
BROKER = {"broker": "redis://127.0.0.1:63799", "topic": "shop", "group": "shop"}  # never started
OUTBOX_GROUP = "outbox_message"  # stored data may have the name of the outbox as its group
SLOW_SERVERS = [
    pytest.param(*server.values, marks=[*server.marks, pytest.mark.slow])
    for server in EVERY_DATABASE[1:]
]

slow_on_servers = pytest.mark.parametrize("database", ["sqlite", *SLOW_SERVERS], indirect=True)


def now():
    return dt.datetime.now(dt.UTC)


def expire_heartbeats(database):
    change(database, TABLES.subscriptions, served_at=now() - HOUR)


def insert(database, table, **values):
    with database.begin() as connection:
        connection.execute(sa.insert(table).values(values))


def snapshot(database):
    return [set(rows(database, f"SELECT * FROM {table.name}")) for table in TABLES]


def register(store, name, **options):
    store.register([Registration(subscriber=name, event_type=Step.event_type, **options)])


def receive(store, names, **fields):
    store.store(events(names, event_type=Step.event_type, **fields))


def take(store, name, **options):
    return claim(store, name, event_type=Step.event_type, **options)


def backlog(store, name):
    return sorted(labels([queue]) for queue in take(store, name))


@pytest.fixture(autouse=True)
def _small_pages(monkeypatch):
    monkeypatch.setattr(deliveries, "_IDS_PER_PAGE", 3)
    monkeypatch.setattr(sagas, "_PAGE_SIZE", 2)


@pytest.fixture
def store_of(transactions):
    def create(group, *names):
        store = SqlAlchemyDeliveryStore(transactions, TABLES, group, HOUR)
        for name in names:
            register(store, name)
        return store

    return create


@pytest.fixture
def release(new_engine, request):
    def create(*names, **arguments):
        app = an_app(new_engine(), **arguments)
        request.addfinalizer(app.store.close)
        for name in names:
            app.subscriber(name, event_type=Step)(lambda _: None)
        return app

    return create


@pytest.fixture
def command(cli, database, monkeypatch):
    def run(app, words):
        expire_heartbeats(database)
        monkeypatch.setitem(sys.modules, "release", types.SimpleNamespace(app=app))
        return cli(f"subscribers {words} --app release:app")

    return run


@on_every_database
def test_a_rename_keeps_order_and_history_and_leaves_other_groups(store_of, release, command):
    old = store_of(GROUP, "old")
    other = store_of("other", "old")
    receive(old, "a1 c2")
    finish(old, take(old, "old"))
    receive(other, "a1 a2")
    receive(old, "a2 b1 a3 a4 a5")

    result = command(release("new"), f"{RENAME} --json").json

    assert (result["changed"], result["unfinished"]) == (7, 5)
    new = store_of(GROUP)
    receive(new, "a1 a2 a6")
    assert backlog(new, "new") == ["a2 a3 a4 a5 a6", "b1"]
    assert backlog(new, "old") == []
    assert backlog(other, "old") == ["a1 a2"]
    assert "already been moved" in command(release("new"), RENAME).out


@on_every_database
def test_a_rename_takes_over_the_claims_of_a_stopped_worker(store_of, release, command, database):
    old = store_of(GROUP, "old")
    receive(old, "a1 a2 a3")
    assert labels(take(old, "old", limit=2)) == "a1 a2"
    change(database, TABLES.queues, due_at=now() - HOUR)

    command(release("new"), RENAME)

    (queue,) = take(store_of(GROUP), "new")
    assert [delivery.takeovers for delivery in queue.deliveries] == [1, 1, 0]


@slow_on_servers
def test_a_move_takes_the_whole_group_and_can_be_undone(store_of, release, command):
    old = store_of(OUTBOX_GROUP, "ship")
    register(old, "mail", is_ordered=False)
    receive(old, "a1 a2")

    result = command(release("ship", **BROKER), f"move --from-group {OUTBOX_GROUP} --yes")

    assert "includes mail, which --app does not declare" in result.err
    receive(store_of("shop"), "a1 a3")
    with pytest.raises(ConfigurationError, match="subscribers move --from-group shop"):
        release("ship", group=OUTBOX_GROUP).start()
    assert command(release("ship", group=OUTBOX_GROUP), "move --from-group shop --yes").code == 0
    assert backlog(old, "ship") == ["a1 a2 a3"]
    assert backlog(old, "mail") == ["a1", "a2", "a3"]


def test_dead_letters_delays_pauses_and_dependencies_are_kept(store_of, release, command, database):
    old = store_of(GROUP)
    register(old, "old", delay=HOUR)
    receive(old, "a1 a2 b1")
    register(old, "mail", depends_on=("old", "audit"))
    register(store_of("other"), "other-mail", depends_on=("old",))
    change(database, TABLES.deliveries, TABLES.deliveries.c.message_id == "a1", status="FAILED")
    release().subscribers.named("old").pause()
    register(old, "new")

    assert command(release("new"), RENAME).code == 0

    query = "SELECT subscriber, is_paused, depends_on FROM durable_subscription ORDER BY 1"
    assert rows(database, query) == [
        ("mail", 0, '["audit", "new"]'),
        ("new", 1, "[]"),
        ("other-mail", 0, '["old"]'),
    ]
    ((due_at,),) = rows(database, "SELECT due_at FROM durable_delivery WHERE message_id = 'b1'")
    assert set(rows(database, "SELECT tail, due_at FROM durable_queue")) == {(2, None), (1, due_at)}


@on_every_database
@pytest.mark.parametrize("is_move", [False, True], ids=["rename", "move"])
def test_a_retrying_event_keeps_its_due_time(is_move, store_of, release, command, database):
    old = store_of(OUTBOX_GROUP if is_move else GROUP, "old")
    receive(old, "a1 a2 b1 b2")
    queues = take(old, "old")
    for queue in queues:
        is_due = labels([queue]) == "a1 a2"
        queue.result = DeliveryResult(
            status=DeliveryStatus.RETRYING,
            error="HTTP 503",
            retry_in=dt.timedelta() if is_due else HOUR,
            counted=True,
        )
    assert not old.release(queues)
    due_times = "SELECT due_at FROM durable_queue ORDER BY due_at"
    before = rows(database, due_times)

    if is_move:
        result = command(release("old", **BROKER), f"move --from-group {OUTBOX_GROUP} --yes")
        store, name = store_of("shop"), "old"
    else:
        result = command(release("new"), RENAME)
        store, name = store_of(GROUP), "new"

    assert result.code == 0
    assert rows(database, due_times) == before
    (retried,) = take(store, name)
    assert (labels([retried]), retried.deliveries[0].attempts) == ("a1 a2", 1)
    finish(store, [retried])
    pass_time(database)
    assert backlog(store, name) == ["b1 b2"]


@pytest.mark.parametrize("names", [["old"], ["old", "new"]])
def test_the_rate_limit_moves(names, store_of, release, command, database):
    store_of(GROUP, "old")
    metadata = sa.MetaData()
    table = rate_limit_table(metadata)
    table.create(database, checkfirst=True)
    with database.begin() as connection:
        connection.execute(sa.delete(table))
    for name in names:
        insert(database, table, consumer_group=GROUP, subscriber=name, last_turn_at=now())

    assert command(release("new", metadata=metadata), RENAME).code == 0

    assert rows(database, "SELECT subscriber FROM durable_rate_limit") == [("new",)]


@pytest.fixture
def burst_metadata(database):
    """Return metadata with the empty tables of a rate limit that has a burst."""
    metadata = sa.MetaData()
    rate_limit_table(metadata)
    burst_table(metadata)
    metadata.drop_all(database)
    metadata.create_all(database)
    return metadata


def calls_granted(database, name, wanted):
    """Ask for calls under a limit with a burst of five, and return how many may start now."""
    with contextlib.closing(DeliveryTransactions(database, TABLES, HOUR)) as transactions:
        schedule = SqlAlchemyTurnSchedule(
            transactions, rate_limit_table(sa.MetaData()), GROUP, name
        )
        limiter = RateLimiter(RateLimit(10, per=HOUR, burst=5), schedule)
        return sum(limiter.reserve().is_granted for _ in range(wanted))


def test_a_renamed_subscriber_keeps_the_rest_of_its_burst(
    store_of, release, command, database, burst_metadata
):
    store_of(GROUP, "old")
    assert calls_granted(database, "old", wanted=2) == 2

    assert command(release("new", metadata=burst_metadata), RENAME).code == 0

    assert calls_granted(database, "new", wanted=5) == 3


@slow_on_servers
@pytest.mark.parametrize(("old_calls", "new_calls"), [(4, 1), (1, 4)])
def test_a_merge_keeps_the_burst_that_is_used_more(
    *, old_calls, new_calls, store_of, release, command, database, burst_metadata
):
    store_of(GROUP, "old", "new")
    assert calls_granted(database, "old", wanted=old_calls) == old_calls
    assert calls_granted(database, "new", wanted=new_calls) == new_calls

    result = command(release("new", metadata=burst_metadata), f"{RENAME} --merge --force")

    assert result.code == 0
    assert calls_granted(database, "new", wanted=5) == 1


@slow_on_servers
def test_a_merge_repeats_nothing_and_reports_the_damage(store_of, release, command, database):
    store = store_of(GROUP, "old", "new")
    receive(store, "d1")
    finish(store, take(store, "new"))
    receive(store, "e1")
    finish(store, take(store, "old"))
    receive(store, "a1 a2 a3 b1 b2 d2")
    delivery = TABLES.deliveries.c
    is_new = delivery.subscriber == "new"
    change(
        database, TABLES.deliveries, is_new, delivery.message_id == "a2", status="DONE", seq=None
    )
    change(database, TABLES.deliveries, delivery.message_id == "a1", created_at=now() - 200 * HOUR)
    with database.begin() as connection:
        only_old = is_new & delivery.message_id.in_(["a1", "b2"])
        only_new = ~is_new & (delivery.message_id == "b1")
        connection.execute(sa.delete(TABLES.deliveries).where(only_old | only_new))

    command(release("new"), RENAME).assert_error(1, "pass --merge")
    app = release("new", settings={"durable.retention": "30d"})  # perhaps raised only today
    result = command(app, f"{RENAME} --merge --force --json")

    assert backlog(store, "new") == ["a1 a3", "b1 b2", "d2"]
    counts = ("duplicates", "handled_twice", "overtaken_aggregates", "unverifiable")
    assert [result.json[name] for name in counts] == [5, 1, 1, 1]
    assert "overtaken for new: order a\n" in result.err
    assert "older than durable.retention" in result.err


def test_a_merge_does_not_drop_a_different_event_with_the_same_id(store_of, release, command):
    receive(store_of("former", "ship"), "a1")
    receive(store_of(GROUP, "ship"), "a1", aggregate_id="b")

    result = command(release("ship"), "move --from-group former --merge --dry-run")

    assert result.code == 1
    assert "different events with the id a1" in result.err


@pytest.mark.parametrize(
    ("declared", "words", "error"),
    [
        ("old new", RENAME, "no longer 'old'"),
        ("mail", RENAME, "declares mail"),
        ("new", "rename odl new", "no subscriber 'odl'; it has old"),
        ("new", "rename old new", "not confirmed"),
        ("old", f"move --from-group {GROUP}", "is still"),
        ("old", "move --from-group typo", "no group 'typo'"),
        ("old", "move --from-group other", "would handle none"),
    ],
)
def test_a_mistake_is_rejected(declared, words, error, *, store_of, release, command):
    store_of(GROUP, "old")
    store_of("other", "audit")

    result = command(release(*declared.split()), words)

    assert result.code == 1
    assert error in result.err


@slow_on_servers
def test_a_dry_run_only_counts_also_with_an_async_engine(store_of, command, database):
    receive(store_of(GROUP, "old"), "a1")
    name = database.dialect.name
    app = an_app(create_async_engine(database.url.set(drivername=f"{name}+{ASYNC_DRIVERS[name]}")))
    app.subscriber("new", event_type=Step)(lambda event: None)

    assert "would move 1 unfinished and 0" in command(app, "rename old new --dry-run").out
    assert "moved 1 unfinished and 0" in command(app, RENAME).out


@on_every_database
def test_an_interrupted_rename_changes_nothing(store_of, release, database):
    receive(store_of(GROUP, "old"), "a1 a2 a3 a4")
    expire_heartbeats(database)
    before = snapshot(database)
    move = ApplicationMoves(release("new")).rename("old", "new")

    with pytest.raises(ZeroDivisionError):
        move.run(lambda count: count / 0)

    assert snapshot(database) == before
    progress = []
    move.run(progress.append)
    assert progress == [3, 1]


@pytest.mark.parametrize(
    ("table", "column"), [(TABLES.subscriptions, "served_at"), (TABLES.queues, "due_at")]
)
def test_it_waits_for_a_heartbeat_or_lease_and_fails_if_renewed(
    table, column, store_of, release, database
):
    store = store_of(GROUP, "old", "mail")
    receive(store, "a1")
    take(store, "mail")
    change(database, TABLES.queues, due_at=now() - HOUR)
    expire_heartbeats(database)
    store_of("other", "old")  # its heartbeat does not count
    move = ApplicationMoves(release("new")).rename("old", "new")

    def set_time(offset):
        change(database, table, table.c.subscriber == "mail", **{column: now() + offset})

    set_time(HOUR)
    with pytest.raises(SubscriptionError, match="is running"):
        move.run()
    with pytest.raises(SubscriptionError, match="is running"):
        move.wait_until_stopped(lambda _: set_time(2 * HOUR))
    move.wait_until_stopped(lambda _: set_time(-HOUR))
    move.run()


@pytest.mark.parametrize("database", [EVERY_DATABASE[1], SLOW_SERVERS[1]], indirect=True)
@pytest.mark.parametrize("group", ["former", GROUP, "other"])
def test_only_an_event_of_its_own_service_aborts_a_move(group, store_of, release, database):
    receive(store_of("former", "ship"), "a1")
    writer = store_of(group, "ship")
    expire_heartbeats(database)
    move = ApplicationMoves(release("ship")).from_group("former")

    if group == "other":
        move.run(lambda _: receive(writer, "b1"))
    else:
        with pytest.raises(SubscriptionError, match="is running"):
            move.run(lambda _: receive(writer, "b1"))

    assert "b1" in backlog(writer, "ship")


@on_postgresql
def test_the_old_release_waits_for_a_rename_and_then_fails(store_of, release, database):
    receive(store_of(GROUP, "old"), "a1")
    expire_heartbeats(database)
    waiting = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND "
    waiting += "query LIKE '%durable_subscription%FOR UPDATE'"
    starts = []

    def start_old_release(_):
        starts.append(pool.submit(release("old").start))
        eventually(lambda: rows(database, waiting))

    with ThreadPoolExecutor() as pool:
        ApplicationMoves(release("new")).rename("old", "new").run(start_old_release)

    with pytest.raises(ConfigurationError, match="subscribers rename new old"):
        starts[0].result()


@pytest.mark.parametrize("reason", ["both names", "renamed back", "removed", "a month later"])
def test_the_old_name_can_be_used_again(reason, store_of, release, command, database):
    store_of(GROUP, "old")
    assert command(release("new"), RENAME).code == 0
    names = ("old", "new") if reason == "both names" else ("old",)
    app = release(*names, settings={"durable.served-elsewhere": "other"})
    if reason == "renamed back":
        assert command(app, "rename new old --yes").code == 0
    elif reason == "removed":
        change(database, TABLES.subscriptions, consumer_group="other")
    elif reason == "a month later":
        change(database, TABLES.timers, due_at=now() - HOUR)

    with app:
        publish(app, "a1")
        idle(app)

    assert ("old", "DONE") in rows(database, "SELECT subscriber, status FROM durable_delivery")


@pytest.fixture
def renamed_saga_app(new_engine, monkeypatch):
    def create(settings=None):
        monkeypatch.setattr(Trip, "aggregate_name", "durable.tour")
        return a_saga_app(new_engine(), settings)

    return create


@slow_on_servers
def test_a_saga_keeps_its_instances_and_timers(new_engine, renamed_saga_app, command, database):
    with a_saga_app(new_engine()) as old:
        send(old, Begun, "end", "ended")
        send(old, Begun, "later", "fired")
        idle(old)
        old.subscribers.named("durable.trip").pause()
        make_due(database)
        idle(old)
        change(database, TABLES.deliveries, TABLES.deliveries.c.seq.is_not(None), status="FAILED")
        old.subscribers.named("durable.trip").resume()
    with a_saga_app(new_engine()) as old:
        send(old, Begun, "later", "running")
        send(old, Moved, "early", "waiting")
        idle(old)
    new = renamed_saga_app()

    result = command(new, f"{RENAME_SAGA} --json").json

    assert (result["instances"], result["timers"], result["unfinished"]) == (4, 3, 1)
    subscriber = new.subscribers.named("durable.tour")
    assert subscriber.replay(subscriber.dead_letter_ids()) == 1
    with new:
        send(new, Moved, "ignored", "ended")
        send(new, Begun, "start", "waiting")
        idle(new)
        make_due(database)
        idle(new)
    assert logs(database) == {
        "ended": "end",
        "fired": "later timeout+echo",
        "running": "later timeout+echo",
        "waiting": "start early",
    }


@pytest.mark.slow
def test_a_held_timeout_stays_held(new_engine, renamed_saga_app, command, database):
    old = a_saga_app(new_engine(), sagas=[])
    old.saga(Trip, retry=Retry(attempts=1))
    with old:
        send(old, Begun, "later")
        failed = send(old, Moved, "fail")
        idle(old)
        change(database, TABLES.deliveries, created_at=now() - HOUR)
        make_due(database)
        idle(old)
    new = renamed_saga_app()

    assert command(new, RENAME_SAGA).code == 0

    with new:
        idle(new)
        assert logs(database) == {"k": "later"}
        new.subscribers.named("durable.tour").skip([failed.event_id], by="test", reason="test")
        idle(new)
    assert logs(database) == {"k": "later timeout+echo"}


def test_a_cancelled_timeout_is_erased_under_the_new_name(
    new_engine, renamed_saga_app, command, database
):
    with a_saga_app(new_engine()) as old:
        send(old, Begun, "later")
        idle(old)
        [timer] = old.timers.search().entries
        old.timers.cancel([timer.id])
    new = renamed_saga_app()
    assert command(new, RENAME_SAGA).code == 0

    with new:
        report = new.history.erase("durable.tour", "k", by="ann", reason="request")

    assert rows(database, "SELECT payload FROM durable_cancellation") == []
    assert report.rows["durable_cancellation"] == 1


def test_a_merge_repairs_a_saga_that_was_deployed_first(
    new_engine, renamed_saga_app, command, database
):
    with a_saga_app(new_engine()) as old:
        send(old, Begun, "start")
        idle(old)
    with renamed_saga_app({"durable.served-elsewhere": "durable.trip"}) as new:  # by mistake
        send(new, Begun, "once", "l", source="b")
        send(new, Moved, "next")
        idle(new)
    assert logs(database) == {"k": "start", "l": "once"}

    assert command(new, f"{RENAME_SAGA} --merge").code == 0

    with new:
        idle(new)
    assert logs(database) == {"k": "start next", "l": "once"}


def add_instance(database, name, status, outbox="outbox_message"):
    insert(
        database,
        TABLES.sagas,
        owner_key=hashed_key(outbox, name, "k"),
        outbox=outbox,
        saga_type=name,
        saga_key="k",
        state_table="trips",
        status=status,
        **dict.fromkeys(["handled", "ignored", "early"], 0),
        **dict.fromkeys(["created_at", "updated_at", "status_at"], now()),
    )


def test_events_that_a_saga_has_published_stay_in_order(
    store_of, renamed_saga_app, command, database
):
    add_instance(database, "durable.trip", "RUNNING")
    store = store_of(GROUP, "ship")
    receive(store, "k1 k2", aggregate_type="durable.trip")
    receive(store, "a1")
    receive(store_of("other", "ship"), "k1", aggregate_type="durable.trip")
    app = renamed_saga_app()
    with app.session() as session, session.begin():
        for name in ("durable.trip", "durable.trip", "order"):
            app.outbox.recorder(session).record(name, "k", Echo(aggregate_id="k", label=""))
    ((first_id,),) = rows(database, "SELECT min(id) FROM outbox_message")
    change(database, app.store.table, app.store.table.c.id == first_id, status="SENT")

    assert command(app, RENAME_SAGA).code == 0

    receive(store, "k3", aggregate_type="durable.tour")
    assert backlog(store, "ship") == ["a1", "k1 k2 k3"]
    types_in_outbox = rows(database, "SELECT aggregate_type FROM outbox_message ORDER BY id")
    assert types_in_outbox == [("durable.trip",), ("durable.tour",), ("order",)]


def test_tracked_events_of_a_saga_must_finish_first(store_of, renamed_saga_app, command, database):
    add_instance(database, "durable.trip", "RUNNING")
    headers = {PREVIOUS_PLACE: "1.0"}
    receive(store_of(GROUP, "ship"), "k2", aggregate_type="durable.trip", headers=headers)

    command(renamed_saga_app(), RENAME_SAGA).assert_error(1, "detect_gaps")


@pytest.mark.parametrize(("old", "new"), [("RUNNING", "WAITING"), ("COMPLETED", "RUNNING")])
def test_the_running_one_of_two_instances_is_kept(old, new, renamed_saga_app, command, database):
    add_instance(database, "durable.trip", old)
    add_instance(database, "durable.tour", new)
    add_instance(database, "durable.trip", "WAITING", outbox="other")

    assert command(renamed_saga_app(), RENAME_SAGA).code == 0

    found = rows(database, "SELECT saga_type, status FROM durable_saga ORDER BY 1")
    assert found == [("durable.tour", "RUNNING"), ("durable.trip", "WAITING")]


@pytest.mark.parametrize(("kind", "error"), [(Begun, "is running"), (Moved, "events wait")])
def test_an_instance_with_work_is_never_dropped(
    kind, error, *, new_engine, renamed_saga_app, release, command, database
):
    with a_saga_app(new_engine()) as old:
        send(old, kind, "first")
        idle(old)
    add_instance(database, "durable.tour", "RUNNING")

    command(renamed_saga_app(), RENAME_SAGA).assert_error(1, error)
    command(release("durable.tour"), RENAME_SAGA).assert_error(1, "is a saga, but")


@slow_on_servers
def test_events_that_were_put_in_front_stay_there(store_of, release, command, database):
    store = store_of(GROUP, "old")
    receive(store, "a4 a3 a1 a2 a5")
    change(database, TABLES.deliveries, seq=TABLES.deliveries.c.aggregate_version - 3)

    assert command(release("new"), RENAME).code == 0

    assert backlog(store, "new") == ["a1 a2 a3 a4 a5"]


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        (None, [("new", "APPLYING", 0)]),
        ({}, [("new", "APPLYING", 0)]),
        ({"is_rebuild": 1}, [("new", "LOADING", 1)]),
        ({"done": 1}, [("new", "LOADING", 1), ("old", "APPLYING", 0)]),
        ({"phase": "READY"}, [("new", "READY", 1), ("old", "APPLYING", 0)]),
    ],
)
def test_a_read_model_continues_unless_it_was_loaded_again(
    target, expected, *, store_of, release, command, database
):
    metadata = sa.MetaData()
    table = read_model_table(metadata)
    table.drop(database, checkfirst=True)
    table.create(database)
    state = start_of(ReadModelPhase.LOADING, now()) | {"consumer_group": GROUP, "event_types": "[]"}
    state |= {"is_rebuild": 0, "is_partial": 0, "events": 0}
    if target is not None:
        store_of(GROUP, "new")
        change(database, TABLES.subscriptions, is_paused=1)
        insert(database, table, subscriber="new", **state | target)
    store_of(GROUP, "old")
    insert(database, table, subscriber="old", **state | {"phase": "APPLYING"})

    result = command(release("new", metadata=metadata), RENAME)

    query = "SELECT subscriber, phase, is_paused FROM durable_read_model"
    found = rows(database, f"{query} JOIN durable_subscription USING (subscriber) ORDER BY 1")
    table.drop(database)
    assert found == expected
    assert ("subscribers remove old" in result.err) == (len(expected) == 2)


def test_a_rename_leaves_a_sagas_finished_events_and_other_groups(
    store_of, renamed_saga_app, command, database
):
    store = store_of(GROUP)
    store.register([Registration(subscriber="durable.trip", event_type=Moved.event_type)])
    store.store(events("k1", event_type=Moved.event_type, aggregate_type="durable.trip"))
    finish(store, claim(store, "durable.trip", event_type=Moved.event_type))
    headers = {PREVIOUS_PLACE: "1.0"}
    receive(store_of("other", "ship"), "k2", aggregate_type="durable.trip", headers=headers)

    assert command(renamed_saga_app(), f"{RENAME_SAGA} --force").code == 0

    assert rows(database, "SELECT aggregate_type FROM durable_delivery") == [("durable.trip",)] * 2


def test_a_delay_is_not_mistaken_for_a_lease(store_of, release, database):
    store = store_of(GROUP)
    register(store, "old", delay=HOUR)
    receive(store, "a1")
    expire_heartbeats(database)

    plan, _ = ApplicationMoves(release("new")).rename("old", "new").run()

    assert plan.unfinished == 1


@on_postgresql
def test_a_new_saga_instance_aborts_a_rename(store_of, renamed_saga_app, database, request):
    store = store_of(GROUP)
    store.register([Registration(subscriber="durable.trip", event_type=Moved.event_type)])
    store.store(events("a1", event_type=Moved.event_type))
    expire_heartbeats(database)
    app = renamed_saga_app()
    request.addfinalizer(app.store.close)
    move = ApplicationMoves(app).rename("durable.trip", "durable.tour", force=True)

    with pytest.raises(SubscriptionError, match="is running"):
        move.run(lambda _: add_instance(database, "durable.trip", "RUNNING"))
