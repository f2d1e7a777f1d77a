"""Rows go to the table that their store reads: schema per tenant, and replica routing."""

import contextlib
import datetime as dt
import secrets

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

import pragmatic_ddd_sqlalchemy as db
from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.application.inbox.arrival import arrival_of
from pragmatic_ddd.application.outbox import EagerOutboxPublisher, EventEncoding, OutboxRelay
from pragmatic_ddd.errors import (
    ConfigurationError,
    OutboxSchemaError,
    OutboxStoreError,
    UnitOfWorkError,
)
from pragmatic_ddd_local import InMemoryEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.databases import EVERY_DATABASE, own_database


class Noted(DomainEvent, name="tenants.noted"):
    pass


class Base(orm.DeclarativeBase):
    pass


class Order(Base, AggregateRoot, name="tenants.order"):
    __tablename__ = "orders"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(20), primary_key=True)
    version: orm.Mapped[int] = orm.mapped_column()
    __mapper_args__ = {"version_id_col": version}  # noqa: RUF012  # SQLAlchemy's convention

    def note(self):
        self.collect_event(Noted(aggregate_id=self.id))
        return self


OUTBOX = db.outbox_table(Base.metadata)
INBOX = db.inbox_table(Base.metadata)
WATERMARKS = db.watermark_table(Base.metadata)
PLACES = db.event_places_table(Base.metadata)
SEGMENTS = db.id_segment_table(Base.metadata)
SERIALIZER = OrjsonEventSerializer(EventTypeRegistry(Noted))
# Names that need quoting and that look like parameters.
A, B = (f"{name}{secrets.token_hex(4)}" for name in ("own_a", "own_B :x%"))


@pytest.fixture(scope="module", params=EVERY_DATABASE[1:])
def url(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.getbasetemp()) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        Base.metadata.create_all(engine)
        for schema in A, B:
            with engine.begin() as connection:
                connection.execute(sa.schema.CreateSchema(schema))
            Base.metadata.create_all(of(engine, schema))
        yield url
        with engine.begin() as connection:
            for schema in A, B:
                connection.execute(sa.schema.DropSchema(schema, request.param == "postgresql"))


@pytest.fixture
def engine(url):
    engine = sa.create_engine(url)
    yield engine
    engine.dispose()
    for schema in None, A, B:
        with of(engine, schema).begin() as connection:
            for table in Base.metadata.sorted_tables:
                connection.execute(table.delete())
    engine.dispose()


def of(engine, schema):
    return engine.execution_options(schema_translate_map={None: schema})


def wire(engine, table=OUTBOX, **options):
    outbox = db.SqlAlchemyOutbox(
        store=db.SqlAlchemyOutboxStore(engine, table),
        encoding=EventEncoding(serializer=SERIALIZER),
        places=db.EventPlaces([Order], PLACES),
    )
    sessions = orm.sessionmaker(engine, **options)
    outbox.attach(sessions)
    return outbox, sessions


def commit_order(session, order_id="1", *, default_schema=None):
    with session:
        if default_schema is not None:
            command = "SET search_path TO" if session.bind.name == "postgresql" else "USE"
            session.execute(sa.text(f"{command} {default_schema}"))
        session.add(Order(id=order_id).note())
        session.commit()


def relay(outbox, *handlers):
    events = InMemoryEventManager(SERIALIZER)
    for number, handler in enumerate(handlers):
        events.register_subscriber(f"s{number}", Noted, handler)
    with events:
        OutboxRelay(store=outbox.store, publisher=events).run_once()
    return [event.aggregate_id for event in events.published]


def counts(engine, table):
    """Count a table's rows in the default schema, in A and in B."""
    found = []
    for schema in None, A, B:
        with of(engine, schema).connect() as connection:
            found.append(connection.scalar(sa.select(sa.func.count()).select_from(table)))
    return found


def test_each_tenant_has_its_own_rows_in_every_table(engine):
    tenants = {name: wire(of(engine, schema)) for name, schema in {"a": A, "b": B}.items()}
    for name, (outbox, sessions) in tenants.items():
        db.validate_schema(outbox.store.engine, OUTBOX)
        db.SqlAlchemySegmentAllocator(outbox.store.engine, SEGMENTS).create("orders")
        commit_order(sessions(), name)

    for name, (outbox, sessions) in tenants.items():
        boxes = (
            db.SqlAlchemyInbox(sessions, INBOX),
            db.SqlAlchemyWatermarkInbox(sessions, WATERMARKS),
        )
        assert relay(outbox, *(once(inbox, "s", lambda *_: None) for inbox in boxes)) == [name]

    for table in Base.metadata.sorted_tables:
        assert counts(engine, table) == [0, 1, 1], table.name
    tenants["a"][0].store.purge(older_than=dt.timedelta(0))
    assert counts(engine, OUTBOX) == [0, 0, 1]


def test_one_inbox_follows_the_tenant_of_each_session(engine):
    schemas = iter([A, B, A])
    inbox = db.SqlAlchemyInbox(lambda: orm.Session(of(engine, next(schemas))), INBOX)
    event, handled = Noted(aggregate_id="1"), []
    for _ in range(3):
        once(inbox, "s", lambda event, _: handled.append(event))(event)

    assert len(handled) == 2
    assert counts(engine, INBOX) == [0, 1, 1]


@pytest.mark.parametrize(
    ("handler", "message"),
    [
        (lambda _, session: session.commit(), "commit"),
        (lambda _, session: session.add(Order(id="1")), "the handler writes to"),
    ],
    ids=["commit", "another-engine"],
)
def test_a_tenants_handler_cannot_leave_the_inbox_transaction(engine, handler, message):
    sessions = orm.sessionmaker(of(engine, A), binds={Order: of(of(engine, A), B)})

    with pytest.raises(UnitOfWorkError, match=message):
        once(db.SqlAlchemyInbox(sessions, INBOX), "s", handler)(Noted(aggregate_id="1"))

    assert counts(engine, INBOX) == counts(engine, Order) == [0, 0, 0]


def test_validate_schema_inspects_the_tenants_table(engine):
    table = db.outbox_table(sa.MetaData(), "only_in_default")
    table.create(engine)

    with pytest.raises(OutboxSchemaError, match=f"table {A}.only_in_default does not exist"):
        db.validate_schema(of(engine, A), table)


@pytest.mark.parametrize(
    ("reads", "writes"), [(None, A), (A, None), (A, B)], ids=["default-a", "a-default", "a-b"]
)
def test_writing_to_a_table_that_the_store_does_not_read_is_rejected(engine, reads, writes):
    outbox, sessions = wire(of(engine, reads))

    with pytest.raises(UnitOfWorkError, match="would never be sent"):
        commit_order(sessions(bind=of(engine, writes)))
    with of(engine, writes).begin() as connection, pytest.raises(UnitOfWorkError, match="never"):
        outbox.recorder(connection).record("tenants.order", "1", Noted(aggregate_id="1"))

    assert counts(engine, Order) == counts(engine, OUTBOX) == [0, 0, 0]


def test_a_default_schema_that_hides_the_stores_table_is_rejected(engine, url):
    single = sa.create_engine(url, pool_size=1, max_overflow=0)
    _, sessions = wire(single)
    commit_order(sessions())

    with pytest.raises(UnitOfWorkError, match=f"writes events to {A}.outbox_message"):
        commit_order(sessions(), default_schema=A)

    single.dispose()
    assert counts(engine, Order) == counts(engine, OUTBOX) == [1, 0, 0]


def test_different_ways_to_name_the_stores_table_are_accepted(engine):
    _, sessions = wire(engine)
    commit_order(sessions(bind=of(engine, sa.inspect(engine).default_schema_name)))
    if engine.name == "postgresql":  # the first schema of this path has no outbox
        commit_order(sessions(), "2", default_schema="information_schema, public")
    else:
        commit_order(sessions(), "2", default_schema=engine.url.database)

    assert counts(engine, OUTBOX) == [2, 0, 0]


def test_tenants_share_an_outbox_that_names_its_schema(engine):
    shared = db.outbox_table(sa.MetaData(), schema=sa.inspect(engine).default_schema_name)
    outbox, sessions = wire(engine, shared)
    commit_order(sessions(bind=of(engine, B)), "b")
    commit_order(sessions(), "a", default_schema=A)

    assert sorted(relay(outbox)) == ["a", "b"]
    assert counts(engine, Order) == [0, 1, 1]


@contextlib.contextmanager
def routing(primary, *writing_statements):
    replica = sa.create_engine(primary.url)
    sa.event.listen(
        replica, "begin", lambda connection: connection.exec_driver_sql("SET TRANSACTION READ ONLY")
    )

    class RoutingSession(orm.Session):
        def get_bind(self, mapper=None, clause=None, **_):
            return primary if self._flushing or isinstance(clause, writing_statements) else replica

    try:
        yield wire(primary, class_=RoutingSession)
    finally:
        replica.dispose()


def test_outbox_and_inbox_use_the_primary_of_a_routing_session(engine):
    with routing(engine, sa.Update, sa.Delete) as (outbox, sessions):
        with sessions.begin() as session:
            session.add(order := Order(id="1"))
            session.flush()
            order.note()
        with sessions.begin() as session:
            session.get_one(Order, "1").note()
        with sessions.begin() as session:
            outbox.recorder(session).record("tenants.order", "1", Noted(aggregate_id="1"))

        inbox = db.SqlAlchemyInbox(sessions, INBOX)
        assert relay(outbox, once(inbox, "s", lambda *_: None)) == ["1", "1", "1"]

    assert counts(engine, INBOX) == [3, 0, 0]


def test_routing_only_flushes_to_the_primary_is_an_error_that_names_get_bind(engine):
    with routing(engine) as (_, sessions), sessions() as session:
        session.add(order := Order(id="1"))
        session.flush()
        order.note()
        with pytest.raises(UnitOfWorkError, match="get_bind"):
            session.commit()

    assert counts(engine, Order) == [0, 0, 0]


@contextlib.contextmanager
def role(admin, grants):
    """Yield an engine whose user has only these privileges, by table."""
    name, on_postgresql = f"own_{secrets.token_hex(4)}", admin.name == "postgresql"
    with admin.begin() as connection:
        password = "PASSWORD" if on_postgresql else "IDENTIFIED BY"
        connection.exec_driver_sql(f"CREATE USER {name} {password} '{name}'")
        for table, privileges in grants.items():
            connection.exec_driver_sql(f"GRANT {privileges} ON {table.name} TO {name}")
    try:
        yield sa.create_engine(admin.url.set(username=name, password=name), poolclass=sa.NullPool)
    finally:
        with admin.begin() as connection:
            if on_postgresql:
                connection.exec_driver_sql(f"DROP OWNED BY {name}")
            connection.exec_driver_sql(f"DROP USER {name}")


def test_the_documented_grants_suffice(engine):
    if engine.name != "postgresql":
        pytest.skip("the test user of MariaDB may not grant privileges")
    upsert, everything = "SELECT, INSERT, UPDATE", "SELECT, INSERT, UPDATE, DELETE"
    destinations = db.outbox_destination_table(Base.metadata)
    writes = {Order.__table__: upsert, OUTBOX: "SELECT, INSERT", PLACES: upsert, SEGMENTS: upsert}
    with (
        role(engine, writes) as writer,
        role(engine, {OUTBOX: "SELECT, UPDATE, DELETE", destinations: "SELECT, INSERT"}) as sender,
        role(engine, {INBOX: everything, WATERMARKS: everything}) as consumer,
    ):
        db.validate_schema(writer, OUTBOX)
        allocator = db.SqlAlchemySegmentAllocator(writer, SEGMENTS)
        allocator.create("orders")
        allocator.allocate("orders", size=10)
        commit_order(wire(writer)[1]())
        inbox = db.SqlAlchemyInbox(orm.sessionmaker(consumer), INBOX)
        watermarks = db.SqlAlchemyWatermarkInbox(orm.sessionmaker(consumer), WATERMARKS)
        outbox, _ = wire(sender)

        sent = relay(outbox, *(once(box, "s", lambda *_: None) for box in (inbox, watermarks)))

        assert sent == ["1"]
        assert outbox.store.purge(older_than=dt.timedelta(0)) == 1
        assert inbox.purge(older_than=dt.timedelta(0)) == 1


def test_the_eager_publisher_of_another_tenant_is_rejected(engine):
    a, b = wire(of(engine, A))[0], wire(of(engine, B))[0]
    eager = EagerOutboxPublisher(store=b.store, publisher=InMemoryEventManager(SERIALIZER))

    with pytest.raises(ConfigurationError, match="eager publisher"):
        db.SqlAlchemyOutbox(store=a.store, encoding=a.encoding, eager=eager)
    db.SqlAlchemyOutbox(store=wire(of(engine, B))[0].store, encoding=b.encoding, eager=eager)
    eager.shutdown()


def test_a_plain_session_is_rejected_however_the_local_host_is_spelled(engine):
    wire(engine)
    host = "localhost" if engine.url.host == "127.0.0.1" else "127.0.0.1"

    other_engine = sa.create_engine(engine.url.set(host=host), poolclass=sa.NullPool)

    with pytest.raises(UnitOfWorkError, match=r"would not store the events of tenants\.order '1'"):
        commit_order(orm.Session(other_engine))


def test_an_inbox_does_not_mark_an_event_whose_handler_is_async(engine):
    async def handler(_): ...

    inbox = db.SqlAlchemyInbox(orm.sessionmaker(engine), INBOX)
    with pytest.raises(TypeError, match="handler"):
        inbox.handle(arrival_of(Noted(aggregate_id="1"), "s"), handler)

    assert counts(engine, INBOX) == [0, 0, 0]


def test_nothing_is_stored_if_the_check_of_the_schema_cannot_connect(engine):
    def reject_connection(*_):
        raise engine.dialect.loaded_dbapi.OperationalError("too many connections")

    _, sessions = wire(engine)
    commit_order(sessions())  # leaves a connection in the pool for the second order
    sa.event.listen(engine, "do_connect", reject_connection, once=True)

    with pytest.raises(OutboxStoreError, match="too many connections"):
        commit_order(sessions(), "2", default_schema=A)

    engine.dispose()  # the pooled connection may have kept the other schema
    assert counts(engine, OUTBOX) == [1, 0, 0]
