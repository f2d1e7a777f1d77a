"""The arguments that handlers receive."""

import asyncio
import contextlib
import functools

import attrs
import flask
import flask_sqlalchemy
import punq
import pytest
import sqlalchemy as sa
import sqlmodel
from fastapi import Depends
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlmodel.ext.asyncio.session import AsyncSession as SqlModelAsyncSession

from pragmatic_ddd import DomainError, IUnitOfWork
from pragmatic_ddd.errors import ConfigurationError, OutboxStoreError, SubscriptionError
from pragmatic_ddd.ports import DryRunResult, IBroadcastMessenger
from pragmatic_ddd_app import AsyncUnitOfWork, MessageContext
from pragmatic_ddd_local import InMemoryBroadcastMessenger
from pragmatic_ddd_sqlalchemy import Repository
from tests.adapters.app.shop import (
    QUICK_RETRY,
    Order,
    Paid,
    Parcel,
    Shipped,
    an_app,
    column,
    database,
)

PAID = Paid(aggregate_id="1", cents=5)


class Mailer:
    pass


@attrs.frozen
class Parcels:
    session: orm.Session


@attrs.frozen
class Orders:
    work: IUnitOfWork


@attrs.frozen
class AsyncParcels:
    session: AsyncSession


@attrs.frozen
class Receipts:
    mailer: Mailer


def container_of(*classes, **options):
    container = punq.Container()
    for service_class in classes:
        container.register(service_class, **options)
    return container


@pytest.fixture
def engine(tmp_path):
    with database("sqlite", tmp_path) as engine:
        yield engine


@pytest.fixture
def async_engine(engine):
    return create_async_engine(engine.url.set(drivername="sqlite+aiosqlite"), poolclass=sa.NullPool)


def pay_and_deliver(app):
    with app:
        with app.session() as session, session.begin():
            session.add(Order(id=1).pay(5))
        assert app.wait_until_idle()


def pay_and_deliver_async(app):
    async def run():
        async with app:
            async with app.session() as session, session.begin():
                session.add(Order(id=1).pay(5))
            assert await asyncio.to_thread(app.wait_until_idle)

    asyncio.run(run())


def test_services_and_the_context_are_injected_and_defaults_are_kept(engine):
    mailer, seen = Mailer(), []
    app = an_app(engine, container=container_of(Receipts).register(Mailer, instance=mailer))

    def passes_on(handler):
        @functools.wraps(handler)
        def call(*args, **options):
            return handler(*args, **options)

        return call

    @app.subscriber("receipt")
    @passes_on
    def handle(
        event: Paid, receipts: Receipts, /, spare: Mailer = None, *, context: "MessageContext"
    ):
        seen.append((receipts.mailer, spare, context.event == event, context.topic))

    pay_and_deliver(app)

    assert seen == [(mailer, None, True, None)]


def test_a_handler_and_its_services_share_a_transaction_that_a_failure_rolls_back(engine):
    app = an_app(engine, container=container_of(Parcels, Orders))

    @app.subscriber("pack", retry=QUICK_RETRY)
    def pack(
        event: Paid, session: orm.Session, parcels: Parcels, orders: Orders, context: MessageContext
    ):
        assert parcels.session is session is orders.work.session
        parcels.session.add(Parcel(order_id=1, cents=context.attempt))
        session.flush()
        orders.work.register(orders.work.get(Order, 1), logic=Order.ship)
        assert context.attempt == 2

    pay_and_deliver(app)

    assert column(engine, "SELECT cents FROM parcels") == [2]
    assert column(engine, "SELECT event_type FROM outbox_message ORDER BY id") == [
        Paid.event_type,
        Shipped.event_type,
    ]


def test_an_async_handler_gets_its_session_class_and_one_transaction(engine, async_engine):
    app = an_app(async_engine, container=container_of(AsyncParcels))

    @app.subscriber("pack", retry=QUICK_RETRY)
    async def pack(
        event: Paid,
        session: SqlModelAsyncSession,
        parcels: AsyncParcels,
        work: AsyncUnitOfWork,
        context: MessageContext,
    ):
        assert parcels.session is session is work.session
        (await session.exec(sqlmodel.select(Order))).one().ship()
        session.add(Parcel(order_id=1, cents=context.attempt))
        await session.flush()
        assert context.attempt == 2

    pay_and_deliver_async(app)

    assert column(engine, "SELECT cents FROM parcels") == [2]
    assert len(column(engine, "SELECT id FROM outbox_message")) == 2


def test_a_service_alone_gives_the_handler_a_transaction(engine):
    app = an_app(engine, container=container_of(Parcels))

    @app.subscriber("pack")
    def pack(event: Paid, parcels: Parcels):
        parcels.session.add(Parcel(order_id=1, cents=5))

    pay_and_deliver(app)

    assert column(engine, "SELECT cents FROM parcels") == [5]


def test_with_allow_commit_a_handler_may_commit_its_unit_of_work(engine):
    app = an_app(engine)

    @app.subscriber("ship", allow_commit=True)
    def ship(event: Paid, work: IUnitOfWork):
        work.get(Order, 1).ship()
        work.commit()

    pay_and_deliver(app)

    assert len(column(engine, "SELECT id FROM outbox_message")) == 2
    assert column(engine, "SELECT attempts FROM durable_delivery WHERE status = 'DONE'") == [0]


def test_a_handler_gets_its_session_class_with_the_options_of_the_service(engine):
    app, seen = an_app(engine, sessions=orm.sessionmaker(engine, info={"own": True})), []

    @app.subscriber("ship")
    def ship(event: Paid, session: sqlmodel.Session):
        session.exec(sqlmodel.select(Order)).one().ship()
        seen.append(session.info["own"])

    pay_and_deliver(app)

    assert seen == [app.session().info["own"]] == [True]
    assert len(column(engine, "SELECT id FROM outbox_message")) == 2


def test_a_session_class_with_its_own_arguments_needs_its_factory(engine):
    class TenantSession(orm.Session):
        def __init__(self, tenant, **options):
            super().__init__(**options)

    app = an_app(engine)

    @app.subscriber("pack")
    def handle(event: Paid, session: TenantSession): ...

    with pytest.raises(SubscriptionError, match=r"pass its factory as .*sessions="):
        app.start()


def test_a_session_factory_must_fit_the_engine(engine, async_engine):
    with pytest.raises(TypeError, match=r"result of sessionmaker\(engine\)"):
        an_app(engine, sessions=async_sessionmaker(async_engine))
    with pytest.raises(TypeError, match=r"result of async_sessionmaker\(engine\)"):
        an_app(async_engine, sessions=orm.sessionmaker(engine))
    with pytest.raises(ConfigurationError, match="bound to another engine"):
        an_app(engine, sessions=orm.sessionmaker(sa.create_engine("sqlite://")))
    with pytest.raises(ConfigurationError, match="has no engine"):
        an_app(engine, sessions=orm.sessionmaker())


def receipt(event: Paid, receipts: Receipts): ...
def pack(event: Paid, parcels: Parcels): ...
async def pack_async(event: Paid, parcels: Parcels): ...


@pytest.mark.parametrize(
    ("handler", "container", "problem"),
    [
        (receipt, None, "'receipts' needs a container"),
        (receipt, container_of(Mailer), "'receipts' cannot be resolved: .*Receipts"),
        (receipt, container_of(Receipts), "'receipts' cannot be resolved: .*Mailer"),
        (pack, container_of(Parcels, factory=lambda session: None), "'parcels' .* none to a func"),
        (pack, container_of(Parcels, scope=punq.Scope.singleton), "'parcels' depends on a single"),
        (
            pack_async,
            container_of(Parcels),
            "'parcels' cannot be resolved: .* an async def with an AsyncE",
        ),
    ],
)
def test_a_wiring_mistake_fails_the_start_and_names_the_parameter(
    engine, handler, container, problem
):
    app = an_app(engine, container=container)
    app.subscriber("it")(handler)

    for _ in range(2):
        with pytest.raises(SubscriptionError, match=f"subscriber 'it': parameter {problem}"):
            app.start()

    app.start(roles=[])  # a process that does not consume needs no services
    app.shutdown()


def test_a_service_that_needs_a_real_message_does_not_fail_the_start(engine):
    class TenantMailer:
        def __init__(self, context: MessageContext):
            self.tenant = context.headers["tenant"]

    container, seen = punq.Container().register(Mailer, TenantMailer), []
    app = an_app(engine, container=container, headers=lambda: {"tenant": "acme"})

    @app.subscriber("receipt")
    def handle(event: Paid, mailer: Mailer):
        seen.append(mailer.tenant)

    pay_and_deliver(app)

    assert seen == ["acme"]


def unannotated(event: Paid, mailer): ...
def undefined(event: Paid, mailer: "Missing"): ...  # noqa: F821
def wants_async(event: Paid, session: AsyncSession): ...
async def async_with_session(event: Paid, session: orm.Session): ...


@pytest.mark.parametrize(
    ("handler", "problem"),
    [
        (unannotated, "'mailer' has no annotation"),
        (undefined, "'Missing', which is undefined at run time"),
        (wants_async, "'session' is asynchronous"),
        (async_with_session, "needs an AsyncEngine"),
    ],
)
def test_a_parameter_that_cannot_be_served_is_rejected_at_once(engine, handler, problem):
    with pytest.raises(SubscriptionError, match=problem):
        an_app(engine).subscriber("it")(handler)


def test_depends_as_a_default_is_rejected_at_the_declaration(engine):
    def handle(event: Paid, mailer: Mailer = Depends(Mailer)): ...  # noqa: B008

    with pytest.raises(SubscriptionError, match="parameter 'mailer' has a Depends default"):
        an_app(engine).subscriber("receipt")(handle)


def test_a_subscriber_can_call_a_route_that_has_a_depends_default(engine, outbox_tester):
    app = an_app(engine, container=container_of(Mailer))
    mailers = []

    def route(order_id: str, mailer: Mailer = Depends(Mailer)):  # noqa: B008
        mailers.append(mailer)

    @app.subscriber("receipt")
    def handle(event: Paid, mailer: Mailer):
        route(event.aggregate_id, mailer)

    outbox_tester(app).deliver(Paid(aggregate_id="1", cents=1))

    assert list(map(type, mailers)) == [Mailer]


def test_the_tester_overrides_a_service_inside_a_singleton_for_one_test(engine, outbox_tester):
    container, fake, seen = container_of(Mailer, Receipts, scope=punq.Scope.singleton), Mailer(), []
    real = container.resolve(Receipts).mailer
    app = an_app(engine, container=container)

    @app.subscriber("receipt")
    def handle(event: Paid, receipts: Receipts, context: MessageContext):
        seen.append((receipts.mailer, context.headers.get("tenant")))

    outbox = outbox_tester(app)
    outbox.override(Mailer, fake)
    outbox.deliver(Paid(aggregate_id="1", cents=5), headers={"tenant": "acme"})
    outbox.close()
    outbox_tester(app).deliver(Paid(aggregate_id="1", cents=5))

    assert seen == [(fake, "acme"), (real, None)]


def test_writes_after_the_commit_of_the_unit_of_work_are_committed_too(engine, outbox_tester):
    app = an_app(engine)

    @app.subscriber("pack", allow_commit=True)
    def pack(event: Paid, work: IUnitOfWork, session: orm.Session):
        work.commit()
        session.add(Parcel(order_id=1, cents=5))

    outbox_tester(app).deliver(PAID)

    assert column(engine, "SELECT cents FROM parcels") == [5]


@pytest.mark.service("postgresql")
def test_a_swallowed_database_error_fails_the_handler(tmp_path, outbox_tester):
    with database("postgresql", tmp_path) as engine:
        app = an_app(engine)

        @app.subscriber("pack")
        def pack(event: Paid, session: orm.Session):
            session.execute(sa.insert(Parcel).values(order_id=1, cents=5))
            with contextlib.suppress(sa.exc.DBAPIError):
                session.execute(sa.text("SELECT 1 / 0"))

        with contextlib.closing(outbox_tester(app)) as outbox, pytest.raises(OutboxStoreError):
            outbox.deliver(PAID)


def test_nothing_is_committed_for_a_handler_that_returns_a_coroutine(engine, outbox_tester):
    app = an_app(engine)

    @app.subscriber("pack")
    def pack(event: Paid, session: orm.Session):
        session.add(Parcel(order_id=1, cents=5))
        return asyncio.sleep(0)

    with pytest.raises(TypeError, match="returned a coroutine"):
        outbox_tester(app).deliver(PAID)
    assert column(engine, "SELECT cents FROM parcels") == []


def test_a_singleton_that_needs_a_real_message_never_serves_one(engine, outbox_tester):
    class TenantMailer:
        def __init__(self, context: MessageContext):
            self.tenant = context.headers["tenant"]

    container = punq.Container().register(Mailer, TenantMailer, scope=punq.Scope.singleton)
    app = an_app(engine, container=container)

    @app.subscriber("receipt")
    def handle(event: Paid, mailer: Mailer): ...

    outbox = outbox_tester(app)
    for tenant in ("acme", "globex"):
        with pytest.raises(SubscriptionError, match="depends on a singleton"):
            outbox.deliver(PAID, headers={"tenant": tenant})


def test_a_service_gets_the_session_class_of_the_factory(engine, outbox_tester):
    @attrs.frozen
    class Repository:
        session: sqlmodel.Session

    def handle(event: Paid, repository: Repository):
        assert repository.session.exec(sqlmodel.select(Parcel)).all() == []
        repository.session.add(Parcel(order_id=1, cents=5))

    container, sessions = (
        container_of(Repository),
        orm.sessionmaker(engine, class_=sqlmodel.Session),
    )
    plain, app = (
        an_app(engine, container=container, sessions=factory) for factory in (None, sessions)
    )
    for application in (plain, app):
        application.subscriber("pack")(handle)

    with pytest.raises(SubscriptionError, match=r"its factory as .*sessions="):
        plain.start()
    outbox_tester(app).deliver(PAID)

    assert column(engine, "SELECT cents FROM parcels") == [5]


def test_flask_sessions_need_middleware_for_the_application_context(engine):
    web, db = flask.Flask(__name__), flask_sqlalchemy.SQLAlchemy()
    web.config["SQLALCHEMY_DATABASE_URI"] = engine.url
    web.config["SQLALCHEMY_ENGINE_OPTIONS"] = {"poolclass": sa.NullPool}
    db.init_app(web)

    def ship(event: Paid, session: orm.Session):
        session.get_one(Order, 1).ship()

    with web.app_context():
        plain = an_app(db.engine, sessions=db.session)
        plain.subscriber("ship")(ship)
        with pytest.raises(SubscriptionError, match=r"middleware=.*app_context"), plain:
            pass
        app = an_app(db.engine, sessions=db.session, middleware=[lambda _: web.app_context()])
        app.subscriber("ship")(ship)
        pay_and_deliver(app)

    assert len(column(engine, "SELECT id FROM outbox_message")) == 2


def test_a_shared_session_factory_belongs_to_the_application_that_starts(engine):
    sessions = orm.sessionmaker(engine)
    app, _later = (
        an_app(engine, sessions=sessions, headers=lambda name=name: {"app": name})
        for name in ("first", "later")
    )

    pay_and_deliver(app)

    assert "first" in column(engine, "SELECT headers FROM outbox_message")[0]


@pytest.mark.parametrize("registered", [None, InMemoryBroadcastMessenger()])
def test_the_messenger_is_the_applications_unless_one_is_registered(
    engine, outbox_tester, registered
):
    container = registered and punq.Container().register(IBroadcastMessenger, instance=registered)
    app, seen = an_app(engine, container=container), []

    @app.subscriber("announce")
    def announce(event: Paid, messenger: IBroadcastMessenger):
        seen.append(messenger)

    outbox_tester(app).deliver(PAID)

    assert seen == [registered or app.messenger]


def test_the_tester_warns_of_an_override_that_no_handler_asks_for(engine, outbox_tester):
    app = an_app(engine, container=container_of(Mailer, Receipts))
    app.subscriber("receipt")(receipt)
    outbox = outbox_tester(app)
    outbox.override(Parcels, object())

    with pytest.warns(RuntimeWarning, match="no handler asks for Parcels"):
        outbox.deliver()


def test_a_repository_subclass_without_its_own_constructor_gets_advice(engine):
    class OrderRepository(Repository[Order]): ...

    def handle(event: Paid, orders: OrderRepository): ...

    app = an_app(engine, container=container_of(OrderRepository))
    app.subscriber("it")(handle)

    with pytest.raises(SubscriptionError, match="an __init__ that takes only the session"):
        app.start()


def test_a_dry_run_result_warns_if_it_is_used_as_a_condition():
    with pytest.warns(RuntimeWarning, match="is_satisfied"):
        assert DryRunResult(DomainError("closed"))
