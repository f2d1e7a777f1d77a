"""Each aggregate type stays on one topic. No broker is contacted."""

import asyncio
import contextlib
from contextvars import ContextVar

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import create_async_engine

from pragmatic_ddd import Job
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import ITopicResolver
from pragmatic_ddd_pytest import OutboxTester
from tests.adapters.app.runtime.destination.conftest import call, cli
from tests.adapters.app.shop import Order, Paid, Shipped, an_app, column, database
from tests.adapters.cli.test_commands import pytestmark
from tests.support import servers

__all__ = ["call", "cli", "pytestmark"]

SPLIT = {"event.topic.app.order.paid": "payments"}
MOVED = SPLIT | {"event.topic.app.order.shipped": "payments"}
SERVERS = [
    pytest.param("postgresql", marks=pytest.mark.service("postgresql")),
    pytest.param("mysql", marks=pytest.mark.service("mariadb")),
]

tenant = ContextVar("tenant")


class PaymentsOnly(ITopicResolver):
    def resolve(self, event_type, *, subscriber=None):
        return {Paid.event_type: "payments"}[event_type]


class ByTenant(ITopicResolver):
    def resolve(self, event_type, *, subscriber=None):
        return tenant.get("orders")


class ByName(ITopicResolver):
    def resolve(self, event_type, *, subscriber=None):
        return event_type.replace(".", "-")


class Pack(Job, name="topic-check.pack"):
    pass


@pytest.fixture
def engine(request, tmp_path):
    with database(getattr(request, "param", "sqlite"), tmp_path) as created:
        yield created


@pytest.fixture
def new_process(engine):
    """Each application stands for a process, because it remembers only its own commits."""
    with contextlib.ExitStack() as stack:

        def new(**arguments):
            defaults = {"broker": servers.redis_url(), "topic": "orders", "roles": []}
            app = an_app(engine, **(defaults | arguments))
            stack.callback(app.store.close)
            return app

        yield new


def commit(app, *orders):
    with app.session() as session, session.begin():
        session.add_all(orders)


def paid(order_id):
    return Order(id=order_id).pay(5)


def shipped(order_id):
    return Order(id=order_id).ship()


def topics(engine):
    return column(engine, "SELECT DISTINCT topic FROM outbox_topic ORDER BY topic")


def deploy_errors(app):
    results = app.run_checks(skip=["broker"])
    [result] = [result for result in results if result.check == "destination"]
    return [
        f"{finding.problem}: {finding.fix}" for finding in result.findings if finding.blocks_deploy
    ]


def test_a_commit_for_two_topics_stores_nothing(new_process, engine):
    with pytest.raises(ConfigurationError, match=r"paid to topic payments and .* topic orders"):
        commit(new_process(settings=SPLIT), paid(1).ship())

    for table in ("orders", "outbox_message", "outbox_topic"):
        assert column(engine, f"SELECT count(*) FROM {table}") == [0]


@pytest.mark.parametrize("engine", ["sqlite", *SERVERS], indirect=True)
def test_another_process_cannot_add_a_second_topic(new_process, engine):
    commit(new_process(settings=SPLIT), paid(1))
    other = new_process(settings=SPLIT)

    for _ in range(2):
        with pytest.raises(ConfigurationError, match="give all its events one topic"):
            commit(other, shipped(2))

    commit(other, paid(3))
    assert topics(engine) == ["payments"]


def test_an_async_session_is_checked_too(new_process, engine):
    commit(new_process(settings=SPLIT), paid(1))

    async def ship():
        async_engine = create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"))
        options = {"broker": servers.redis_url(), "topic": "orders", "roles": []}
        app = an_app(async_engine, settings=SPLIT, **options)
        try:
            async with app.lifespan(), app.session() as session, session.begin():
                session.add(shipped(2))
        finally:
            await async_engine.dispose()

    with pytest.raises(ConfigurationError, match="give all its events one topic"):
        asyncio.run(ship())


@pytest.mark.parametrize(
    ("settings", "fix"), [(SPLIT, "one topic"), (MOVED, "topics move app.order")]
)
def test_a_mistaken_deploy_does_not_start_and_its_rollback_does(new_process, settings, fix):
    commit(new_process(), paid(1).ship())
    mistaken = new_process(settings=settings)

    [error] = deploy_errors(mistaken)
    with pytest.raises(ConfigurationError, match=fix) as raised:
        mistaken.start()

    assert error in str(raised.value)
    with new_process() as rolled_back:
        commit(rolled_back, paid(2).ship())
        assert deploy_errors(rolled_back) == []


def test_the_error_says_how_to_release_an_event_that_has_left_its_aggregate(new_process, engine):
    commit(new_process(), paid(1).ship())
    [error] = deploy_errors(new_process(settings=SPLIT))
    assert "If app.order no longer raises one of them, delete the rows" in error

    with engine.begin() as connection:
        connection.exec_driver_sql("DELETE FROM outbox_topic WHERE event_type = 'app.order.paid'")

    with new_process(settings=SPLIT) as app:
        commit(app, shipped(2))


def test_a_later_commit_does_not_use_the_record(new_process, engine):
    app = new_process()
    commit(app, paid(1))
    commit(app, paid(2))  # confirms that the first one was committed
    statements = []
    with new_process() as started:
        sa.event.listen(engine, "before_cursor_execute", lambda *args: statements.append(args[2]))
        commit(app, paid(3))
        commit(started, paid(4))

    assert statements
    assert not [statement for statement in statements if "outbox_topic" in statement]


def test_a_route_that_was_rolled_back_is_recorded_again(new_process, engine):
    app = new_process()
    with engine.connect() as connection, connection.begin() as outer:
        for order_id in (1, 2):
            with orm.Session(connection) as session, session.begin():
                session.add(paid(order_id))
        outer.rollback()
    assert topics(engine) == []

    commit(app, paid(3))

    assert topics(engine) == ["orders"]


@pytest.mark.parametrize("engine", SERVERS, indirect=True)
@pytest.mark.parametrize("settings", [{}, SPLIT], ids=["same topic", "other topic"])
def test_an_open_transaction_blocks_no_other_first_commit(new_process, engine, settings):
    new_process()  # the outbox of a plain session is that of the latest application
    with engine.begin() as connection:
        with orm.Session(connection) as session, session.begin():
            session.add(paid(1))
        other = new_process(settings=settings)
        commit(other, paid(2))

    if settings:
        with pytest.raises(ConfigurationError, match="has sent events to topic orders"):
            commit(other, paid(3))
    else:
        commit(other, paid(3))


def test_the_command_moves_an_aggregate_type_and_back(new_process, engine, call):
    commit(new_process(), paid(1).ship())
    moved = new_process(settings=MOVED)
    call("topics move app.order --yes", new_process(settings=SPLIT)).assert_error(1, "one topic")
    call("topics move order --yes", moved).assert_error(1, "are: app.order")
    assert call("topics move app.order --dry-run --json", moved).json["previous"] == ["orders"]
    assert topics(engine) == ["orders"]

    assert call("topics move app.order --yes --json", moved).json["changed"]

    assert not call("topics move app.order --yes --json", moved).json["changed"]
    with moved:
        commit(moved, paid(2).ship())
    assert deploy_errors(new_process())
    assert "from topic payments to orders" in call("topics move app.order --yes", new_process()).out
    assert deploy_errors(new_process()) == []


def test_each_destination_has_its_own_record(new_process):
    old = new_process()
    commit(old, paid(1))

    with new_process(topic="sales") as new:
        commit(new, paid(2))
        commit(old, shipped(3))  # it may still run after move-outbox
        commit(new, shipped(4))


@pytest.mark.parametrize("settings", [{}, SPLIT], ids=["one topic", "two topics"])
def test_the_migration_records_the_events_in_the_outbox(new_process, engine, call, settings):
    commit(new_process(broker=None, topic=None), paid(1).ship())
    with engine.begin() as connection:
        sent = "status = 'SENT', sent_at = '2020-01-01 00:00:00', receipt = 'confirmed'"
        connection.exec_driver_sql(f"UPDATE outbox_message SET {sent}")
        connection.exec_driver_sql("DROP TABLE outbox_topic")

    new_process(settings=settings).migrate(skip_broker=True)

    assert "one topic" in deploy_errors(new_process(settings=SPLIT))[0]
    assert call("topics move app.order --yes --json", new_process()).json["changed"] == bool(
        settings
    )
    assert deploy_errors(new_process()) == []


def test_the_tester_shows_the_error_and_records_nothing(new_process, engine):
    app = new_process(settings=SPLIT)
    with OutboxTester(app):
        commit(app, paid(1))

        with pytest.raises(ConfigurationError, match="one topic"):
            commit(app, shipped(2))

    assert topics(engine) == []


@pytest.mark.parametrize(
    "arguments",
    [
        {"settings": MOVED},
        {"settings": SPLIT, "formats": {"payments": lambda _: None}},
        {"settings": SPLIT, "broker": servers.rabbitmq_url()},
        {"settings": SPLIT, "broker": None, "topic": None},
        {"topic": PaymentsOnly()},
    ],
    ids=["one other topic", "a foreign format", "shared queues", "no broker", "a resolver raises"],
)
def test_other_uses_of_topics_are_accepted(new_process, engine, arguments):
    commit(new_process(**arguments), paid(1).ship())

    assert column(engine, "SELECT count(*) FROM outbox_message") == [2]


def test_a_custom_resolver_may_change_its_answer_for_all_events(new_process):
    for order_id, name in enumerate(["acme", "globex"]):
        token = tenant.set(name)
        with new_process(topic=ByTenant()) as app:
            commit(app, paid(order_id).ship())
        tenant.reset(token)

    with pytest.raises(ConfigurationError, match="one topic"):
        new_process(topic=ByName()).start()


def test_a_job_that_an_aggregate_collects_may_have_its_own_topic(new_process, engine):
    app = new_process(events=[Paid, Pack], settings={"event.topic.topic-check.pack": "jobs"})
    app.subscriber("packing", event_type=Pack)(lambda _: None)
    order = paid(1)
    order.collect_event(Pack(aggregate_id=1))

    commit(app, order)

    assert topics(engine) == ["orders"]


def test_events_without_a_version_are_not_compared(new_process, engine):
    app = new_process(settings=SPLIT)

    with app.session() as session, session.begin():
        recorder = app.outbox.recorder(session)
        recorder.record("import", "1", Paid(aggregate_id="1", cents=5))
        recorder.record("import", "1", Shipped(aggregate_id="1"))

    assert topics(engine) == []
