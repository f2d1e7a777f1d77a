"""Names with unusual spaces and joiners as ids, keys and headers, on each database."""

import datetime as dt
from contextvars import ContextVar

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import mysql

from pragmatic_ddd import AggregateRoot, DomainEvent, IUnitOfWork, Saga, starts_with
from pragmatic_ddd_app import Application, Job, MessageContext, Router, Versioned, enqueue
from tests.support.databases import EVERY_DATABASE, mariadb_engine, own_database
from tests.support.durable.service import PATIENCE, rows
from tests.support.names import LOOKALIKES
from tests.support.waiting import wait_for

# As in docs/how-to/identifiers.md.
ExactName = sa.String(200).with_variant(
    mysql.VARCHAR(200, collation="utf8mb4_bin"), "mysql", "mariadb"
)

tenant: ContextVar[str | None] = ContextVar("tenant", default=None)


class Base(orm.DeclarativeBase):
    pass


class Registered(DomainEvent, name="names.registered"):
    pass


class Reminded(DomainEvent, name="names.reminded"):
    pass


class Greet(Job, name="names.greet"):
    pass


class Customer(Base, Versioned, AggregateRoot, name="names.customer"):
    __tablename__ = "customers"
    id: orm.Mapped[str] = orm.mapped_column(ExactName, primary_key=True)


class Onboarding(Base, Versioned, Saga, name="names.onboarding"):
    __tablename__ = "onboardings"
    id: orm.Mapped[str] = orm.mapped_column(ExactName, primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def start(self, _: Registered) -> None:
        pass


def register_all(work: IUnitOfWork) -> None:
    for name in LOOKALIKES:
        customer = Customer(id=name)
        work.add(customer)
        customer.collect_event(Registered(aggregate_id=name, event_id=name))
        customer.schedule_event(Reminded(aggregate_id=name), name=name, after=dt.timedelta())


@pytest.fixture
def url(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        yield url


@pytest.fixture
def new_app(url):
    engine = sa.create_engine(url)

    def create(router):
        app = Application.service(
            "shop",
            engine,
            metadata=Base.metadata,
            routers=[router],
            headers=lambda: {"tenant": tenant.get()},
            propagate=["tenant"],
            settings={"durable.poll-interval": "50ms", "outbox.poll-interval": "50ms"},
        )
        Base.metadata.create_all(engine)
        return app

    yield create
    engine.dispose()


@pytest.mark.parametrize("url", EVERY_DATABASE, indirect=True)
def test_names_that_look_alike_stay_distinct_in_every_table(new_app):
    router = Router()
    seen = []

    @router.subscriber("journal")
    def journal(event: Registered | Reminded, _: orm.Session) -> None:
        seen.append((event.event_type, event.aggregate_id))

    @router.subscriber("greeter", fair_by="tenant")
    def greet(job: Greet, context: MessageContext) -> None:
        seen.append((job.aggregate_id, context.headers["tenant"]))

    expected = [(kind.event_type, name) for kind in (Registered, Reminded) for name in LOOKALIKES]
    expected += [(name, f"{name}\u3000") for name in LOOKALIKES]
    router.saga(Onboarding)
    with new_app(router) as app:
        app.execute(register_all)
        with app.session() as session, session.begin():
            for name in LOOKALIKES:
                enqueue(session, Greet(aggregate_id=name), headers={"tenant": f"{name}\u3000"})
        wait_for(lambda: len(seen) >= len(expected), PATIENCE.total_seconds(), "all events")
        assert app.wait_until_idle(PATIENCE)

    assert sorted(seen) == sorted(expected)
    for query in (
        "SELECT id FROM onboardings",
        "SELECT saga_key FROM durable_saga",
        "SELECT DISTINCT aggregate_id FROM outbox_message",
        "SELECT DISTINCT aggregate_id FROM durable_delivery",
    ):
        assert sorted(name for (name,) in rows(app.engine, query)) == sorted(LOOKALIKES)


def test_a_header_that_is_none_is_omitted_or_keeps_its_inherited_value(new_app):
    router = Router()
    tenants = {}

    @router.subscriber("greeter")
    def greet(job: Greet, session: orm.Session, context: MessageContext) -> None:
        tenants[job.aggregate_id] = context.headers.get("tenant", "absent")
        if job.aggregate_id == "member":
            enqueue(session, Greet(aggregate_id="follow-up"))

    with new_app(router) as app:
        with app.session() as session, session.begin():
            enqueue(session, Greet(aggregate_id="visitor"))
            enqueue(session, Greet(aggregate_id="member"), headers={"tenant": "山田\u3000商店"})
        assert app.wait_until_idle(PATIENCE)

    assert tenants == {
        "visitor": "absent",
        "member": "山田\u3000商店",
        "follow-up": "山田\u3000商店",
    }


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("collation", ["utf8mb4_bin", "utf8mb4_unicode_ci"])
def test_a_key_on_mysql_needs_the_binary_collation(collation):
    names = sa.union_all(*(sa.select(sa.literal(name).label("name")) for name in LOOKALIKES))
    distinct = sa.func.count(names.subquery().c.name.collate(collation).distinct())
    engine = mariadb_engine()
    with engine.connect() as connection:
        count = connection.scalar(sa.select(distinct))
    engine.dispose()

    assert (count == len(LOOKALIKES)) == (collation == "utf8mb4_bin")
