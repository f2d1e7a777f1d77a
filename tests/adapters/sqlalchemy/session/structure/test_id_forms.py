"""An aggregate has one key, in whichever form its id was given."""

import uuid

import attrs
import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent, Versioned
from pragmatic_ddd_sqlalchemy import IdType, map_aggregate
from tests.support.databases import EVERY_DATABASE, own_database

TEXT = "ed78ebe5-f438-4410-b432-62736d32cd32"


class Changed(DomainEvent, name="forms.changed"):
    pass


@attrs.frozen
class ParcelId:
    value: uuid.UUID


class Base(orm.DeclarativeBase):
    pass


class ByText(Base, Versioned, AggregateRoot, name="forms.text"):
    __tablename__ = "by_text"
    id = orm.mapped_column(sa.Uuid(as_uuid=False), primary_key=True)


class ByUuid(Base, Versioned, AggregateRoot, name="forms.uuid"):
    __tablename__ = "by_uuid"
    id = orm.mapped_column(sa.Uuid, primary_key=True)


class ByNumber(Base, Versioned, AggregateRoot, name="forms.number"):
    __tablename__ = "by_number"
    id = orm.mapped_column(sa.Integer, primary_key=True)


class ByName(Base, Versioned, AggregateRoot, name="forms.name"):
    __tablename__ = "by_name"
    id = orm.mapped_column(sa.String(40), primary_key=True)


class Parcel(Base, Versioned, AggregateRoot, name="forms.parcel"):
    __tablename__ = "parcels"
    id = orm.mapped_column(IdType(ParcelId), primary_key=True)


class OfTenant(Base, Versioned, AggregateRoot, name="forms.tenant"):
    __tablename__ = "of_tenant"
    tenant = orm.mapped_column(sa.Uuid(as_uuid=False), primary_key=True)
    id = orm.mapped_column(sa.Integer, primary_key=True, autoincrement=False)


class Plain(AggregateRoot, name="forms.plain"):
    id: uuid.UUID


map_aggregate(
    Plain,
    sa.Table(
        "plain",
        Base.metadata,
        sa.Column("id", sa.Uuid, primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
    ),
)


@pytest.fixture(scope="module", params=EVERY_DATABASE)
def database(request, tmp_path_factory):
    with own_database(request.param, tmp_path_factory.mktemp("forms")) as url:
        app = Application.service(
            "shop", sa.create_engine(url), metadata=sa.MetaData(), events=[Changed], roles=[]
        )
        Base.metadata.create_all(app.engine)
        app.outbox.store.table.create(app.engine)
        yield app
        app.engine.dispose()


@pytest.fixture
def app(database):
    with database.engine.begin() as connection:
        for table in (*Base.metadata.sorted_tables, database.outbox.store.table):
            connection.execute(table.delete())
    return database


def stored_keys(app):
    with app.engine.connect() as connection:
        return connection.scalars(sa.select(app.outbox.store.table.c.aggregate_id)).all()


@pytest.mark.parametrize(
    ("kind", "given", "key"),
    [
        (ByText, TEXT.upper(), TEXT),
        (ByText, TEXT.replace("-", ""), TEXT),
        (ByText, uuid.UUID(TEXT), TEXT),
        (ByUuid, TEXT.upper(), TEXT),
        (Plain, TEXT.upper(), TEXT),
        (Parcel, TEXT.upper(), TEXT),
        (Parcel, ParcelId(TEXT.upper()), TEXT),
        (ByNumber, "007", "7"),
        (ByName, TEXT.upper(), TEXT.upper()),
    ],
)
def test_all_events_have_the_key_that_a_load_gives(app, kind, given, key):
    def create(work: IUnitOfWork) -> None:
        root = kind(id=given)
        work.add(root)
        root.collect_event(Changed(aggregate_id=root.id))
        root.collect_event_later(lambda: Changed(aggregate_id=given))
        assert work.get(kind, given) is root

    def change(work: IUnitOfWork) -> None:
        root = work.get(kind, given)
        root.collect_event(Changed(aggregate_id=root.id))
        root.collect_event(Changed(aggregate_id=given))

    app.execute(create)
    app.execute(change)

    assert stored_keys(app) == [key] * 4


def test_each_part_of_a_composite_key_is_converted(app):
    with app.session() as session:
        root = OfTenant(tenant=TEXT.upper(), id="007")
        root.collect_event(Changed(aggregate_id="007"))
        session.add(root)
        session.commit()

    assert stored_keys(app) == [f"{TEXT}/7"]


def test_a_row_that_was_stored_with_capitals_is_still_found(app):
    with app.engine.begin() as connection:
        connection.execute(ByText.__table__.insert().values(id=TEXT.upper()))

    def read(work: IUnitOfWork) -> str:
        return work.get(ByText, TEXT.upper()).id

    assert app.execute(read) == TEXT


def test_another_id_is_still_foreign():
    with pytest.raises(ForeignEventError):
        ByNumber(id="007").collect_event(Changed(aggregate_id="008"))
    with pytest.raises(ForeignEventError):
        ByName(id=TEXT).collect_event(Changed(aggregate_id=TEXT.upper()))


def test_a_sqlmodel_class_converts_its_id():
    class Model(sqlmodel.SQLModel, registry=orm.registry()):
        pass

    class Ticket(Model, Versioned, AggregateRoot, table=True):
        id: uuid.UUID = sqlmodel.Field(primary_key=True)

    assert Ticket(id=TEXT.upper()).id == uuid.UUID(TEXT)


def test_an_id_stays_text_if_a_variant_of_its_column_needs_that():
    class Base(orm.DeclarativeBase):
        pass

    class Ticket(Base, Versioned, AggregateRoot):
        __tablename__ = "tickets"
        id = orm.mapped_column(sa.Uuid().with_variant(sa.String(36), "sqlite"), primary_key=True)

    engine = sa.create_engine("sqlite://")
    with engine.begin() as connection, orm.Session(connection) as session:
        Base.metadata.create_all(connection)
        session.add(Ticket(id=TEXT.upper()))

        assert session.scalars(sa.select(Ticket.id)).all() == [TEXT]
    engine.dispose()
