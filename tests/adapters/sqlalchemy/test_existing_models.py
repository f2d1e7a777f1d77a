"""Aggregates that are declarative, dataclass, Flask-SQLAlchemy or SQLModel classes."""

import asyncio
import copy
import dataclasses
import datetime as dt
import pickle
import uuid
from typing import ClassVar

import attrs
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from fastapi.encoders import jsonable_encoder
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Mapped, mapped_column

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.domain import TriggeredEvents
from pragmatic_ddd.domain.pending import has_collected
from pragmatic_ddd_local import InMemoryRepository, InMemoryTransactionOperations
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy import (
    Repository,
    SqlAlchemyOutbox,
    SqlAlchemyOutboxStore,
    SqlAlchemyUnitsOfWork,
    Versioned,
    create_sqlite_engine,
    outbox_table,
)

NOON = dt.datetime(2026, 1, 2, 12, tzinfo=dt.UTC)


class Renamed(DomainEvent, name="existing.renamed"):
    pass


class Base(orm.DeclarativeBase):
    pass


class DataclassBase(orm.MappedAsDataclass, orm.DeclarativeBase):
    metadata = Base.metadata


class ModelBase(sqlmodel.SQLModel, registry=orm.registry(metadata=Base.metadata)):
    pass


db = SQLAlchemy(metadata=Base.metadata)
outbox_message = outbox_table(Base.metadata)


class Declarative(Base, Versioned, AggregateRoot, name="existing"):
    __tablename__ = "declarative"
    __transient__ = ("is_deleted",)
    __mapper_args__: ClassVar = {"polymorphic_on": "kind", "polymorphic_identity": "base"}
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    kind: Mapped[str]


class Joined(Declarative):
    __tablename__ = "joined"
    __mapper_args__: ClassVar = {"polymorphic_identity": "joined"}
    id: Mapped[int] = mapped_column(sa.ForeignKey("declarative.id"), primary_key=True)


class Single(Declarative):
    __mapper_args__: ClassVar = {"polymorphic_identity": "single"}


class Abstract(Base, AggregateRoot, Versioned, init=False):
    __abstract__ = True


class OwnColumn(Abstract, name="existing.own"):
    __tablename__ = "own_column"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]
    version: Mapped[int] = mapped_column("revision", sa.BigInteger, default=1)
    __mapper_args__: ClassVar = {"version_id_col": version}


class Dataclass(DataclassBase, Versioned, AggregateRoot, name="existing.dataclass"):
    __tablename__ = "dataclass"
    id: Mapped[int] = mapped_column(primary_key=True)
    name: Mapped[str]


class Flask(Versioned, db.Model, AggregateRoot):
    aggregate_name = "existing.flask"
    id = db.Column(db.Integer, primary_key=True)
    name = db.Column(db.String)


class Model(ModelBase, Versioned, AggregateRoot, table=True):
    aggregate_name: ClassVar[str] = "existing.model"
    id: int | None = sqlmodel.Field(default=None, primary_key=True)
    name: str


class Basket(Base, Versioned, AggregateRoot, name="existing.basket"):
    __tablename__ = "basket"
    id: Mapped[int] = mapped_column(primary_key=True)
    lines: Mapped[list["Line"]] = orm.relationship(back_populates="basket")


class Line(Base):
    __tablename__ = "line"
    id: Mapped[int] = mapped_column(primary_key=True)
    basket_id: Mapped[int] = mapped_column(sa.ForeignKey("basket.id"))
    basket: Mapped[Basket] = orm.relationship(back_populates="lines")


@pytest.fixture(params=[Declarative, Joined, Single, OwnColumn, Dataclass, Flask, Model])
def model(request):
    return request.param


@pytest.fixture
def outbox(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    Base.metadata.create_all(engine)
    encoding = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry(Renamed)))
    yield SqlAlchemyOutbox(store=SqlAlchemyOutboxStore(engine, outbox_message), encoding=encoding)
    engine.dispose()


@pytest.fixture
def sessions(outbox):
    sessions = orm.sessionmaker(outbox.store.engine)
    outbox.attach(sessions)
    return sessions


def renamed(aggregate, name="teapot"):
    aggregate.name = name
    aggregate.collect_event(Renamed(aggregate_id=aggregate.id))
    return aggregate


def stored(sessions):
    columns = outbox_message.c
    query = sa.select(columns.aggregate_id, columns.aggregate_version).order_by(columns.id)
    with sessions() as session:
        return [tuple(row) for row in session.execute(query)]


def test_every_change_stores_its_events_with_the_next_version(model, sessions):
    with sessions.begin() as session:
        session.add(renamed(model(id=1, name="")))
    with sessions.begin() as session:
        renamed(session.get(model, 1))  # no column changes
    with SqlAlchemyUnitsOfWork(sessions)() as work:
        work.register(renamed(work.get(model, 1), "cup"))
        work.register(renamed(model(id=2, name="")))
        work.commit()
    with sessions.begin() as session:
        repository = Repository(model, session)
        repository.remove(renamed(repository.find_by_id(1), "cup"))

    assert sorted(stored(sessions)) == [("1", 1), ("1", 2), ("1", 3), ("1", 4), ("2", 1)]


def test_a_stale_write_is_rejected(model, sessions):
    with sessions(expire_on_commit=False) as session:
        session.add(stale := model(id=1, name=""))
        session.commit()
    with sessions.begin() as session:
        renamed(session.get(model, 1))

    with pytest.raises(orm.exc.StaleDataError), sessions.begin() as session:
        session.add(renamed(stale, "cup"))


def test_a_generated_id_needs_a_deferred_event(model, sessions):
    aggregate = model(id=None, name="")
    with pytest.raises(TypeError, match=r"got None.*collect_event_later\(lambda: Renamed\("):
        renamed(aggregate)
    aggregate.collect_event_later(lambda: Renamed(aggregate_id=aggregate.id))

    with sessions.begin() as session:
        session.add(aggregate)

    assert stored(sessions) == [("1", 1)]


def test_a_uuid_becomes_its_canonical_text():
    identity = uuid.uuid4()
    assert Renamed(aggregate_id=identity).aggregate_id == str(identity)


def test_no_library_state_is_serialized(model, sessions):
    with sessions.begin() as session:
        session.add(model(id=1, name=""))
    with sessions() as session:
        aggregate = renamed(session.get(model, 1))
        aggregate.record_operation("rename")
        columns = set(sa.inspect(model).column_attrs.keys())

        assert {name for name in vars(aggregate) if not name.startswith("_sa_")} == columns
        assert {"id", "name"} <= set(jsonable_encoder(aggregate)) <= columns


def test_no_library_state_of_an_unmapped_aggregate_is_serialized():
    class Plain(AggregateRoot, name="existing.plain"):
        name: str

    aggregate = renamed(Plain(id=1, name=""))

    expected = {"id": 1, "version": 0, "name": "teapot"}
    assert jsonable_encoder(aggregate) == attrs.asdict(aggregate) == expected
    assert dataclasses.asdict(renamed(Dataclass(id=1, name=""))) == {"id": 1, "name": "teapot"}


def test_pending_events_do_not_affect_the_output_or_equality_of_a_sqlmodel():
    aggregate, same = renamed(Model(id=1, name="")), Model(id=1, name="teapot")

    assert aggregate == same
    assert aggregate.model_dump() == dict(aggregate) == {"id": 1, "name": "teapot", "version": 0}
    assert "_sa" not in repr(aggregate) + aggregate.model_dump_json()


def test_loading_allocates_no_pending_state(model, sessions):
    with sessions.begin() as session:
        session.add(model(id=1, name=""))
    with sessions() as session:
        aggregate = session.get(model, 1)

        assert not has_collected(aggregate)
        assert "_sa_pragmatic_ddd" not in vars(aggregate)
        assert not sa.inspect(aggregate).info


def unpickled(aggregate):
    return pickle.loads(pickle.dumps(aggregate))  # own data


@pytest.mark.parametrize("duplicate", [copy.copy, copy.deepcopy, unpickled])
def test_a_copy_has_its_own_pending_events(model, duplicate):
    original = renamed(model(id=1, name=""))

    duplicated = duplicate(original)
    duplicated.collect_event(Renamed(aggregate_id=1))

    assert (len(original.triggered_events), len(duplicated.triggered_events)) == (1, 2)
    duplicated.clear_work_unit_state()
    assert not has_collected(duplicate(duplicated))


def deepcopy_keeps_cycles():
    class Node(pydantic.BaseModel):
        others: list[object] = []

    node = Node()
    node.others.append(node)
    copied = copy.deepcopy(node)
    return copied.others[0] is copied


@pytest.mark.parametrize(
    ("duplicate", "is_deferred"),
    [(unpickled, False), (copy.deepcopy, False), (copy.deepcopy, True)],
)
def test_a_copy_of_a_stored_copy_has_no_events(model, sessions, duplicate, is_deferred):
    if model is Model and duplicate is copy.deepcopy and not deepcopy_keeps_cycles():
        pytest.skip("this pydantic cannot copy a mapped object, which refers to itself")
    aggregate = model(id=1, name="")
    if is_deferred:
        aggregate.collect_event_later(lambda: Renamed(aggregate_id=1))
    else:
        renamed(aggregate)

    duplicated = aggregate
    for _ in range(2):
        duplicated = duplicate(duplicated)
        with sessions(expire_on_commit=False) as session:
            session.add(duplicated)
            session.commit()

    assert stored(sessions) == [("1", 1)]


@pytest.mark.parametrize("deep", [False, True])
def test_merging_a_model_copy_stores_its_events(sessions, deep):
    with sessions(expire_on_commit=False) as session:
        session.add(detached := Model(id=1, name=""))
        session.commit()

    with sessions.begin() as session:
        session.merge(renamed(detached).model_copy(update={"name": "cup"}, deep=deep))

    assert stored(sessions) == [("1", 2)]


def test_an_aggregate_pickled_by_an_earlier_release_keeps_its_events():
    events = TriggeredEvents()
    events.add(Renamed(aggregate_id=1))
    aggregate = Declarative(id=1)
    vars(aggregate).update(_triggered_events=events, _collection_observer=None)

    assert len(copy.copy(aggregate).triggered_events) == 1
    assert aggregate.triggered_events is events
    assert set(jsonable_encoder(aggregate)) <= {"id", "kind"}


def test_the_in_memory_repository_stores_a_mapped_aggregate(model):
    repository = InMemoryRepository(model, InMemoryTransactionOperations())
    repository.save(renamed(model(id=1, name="")))

    loaded = repository.find_by_id(1)
    assert sa.inspect(loaded).object is loaded
    assert not has_collected(loaded)
    renamed(loaded, "cup")
    assert repository.find_by_id(1).name == "teapot"

    repository.save(loaded)
    assert (repository.find_by_id(1).name, repository.current_version(1)) == ("cup", 2)


def test_the_in_memory_repository_keeps_references_to_the_aggregate():
    repository = InMemoryRepository(Basket, InMemoryTransactionOperations())
    repository.save(Basket(id=1, lines=[Line(id=1)]))

    basket = repository.find_by_id(1)
    basket.lines.append(Line(id=2))

    assert [line.basket is basket for line in basket.lines] == [True, True]
    assert len(repository.find_by_id(1).lines) == 1


def test_the_in_memory_repository_needs_a_version():
    class Unversioned(orm.declarative_base(), AggregateRoot):
        __tablename__ = "unversioned"
        id: Mapped[int] = mapped_column(primary_key=True)

    with pytest.raises(TypeError, match="without a version: add Versioned"):
        InMemoryRepository(Unversioned, InMemoryTransactionOperations()).save(Unversioned(id=1))


def test_the_repr_of_a_detached_and_expired_aggregate_does_not_raise(model, sessions):
    with sessions.begin() as session:
        session.add(aggregate := model(id=1, name=""))

    text = repr(aggregate)

    assert model in {Flask, Model} or text == f"{model.__name__}(id=1, <not loaded>)"


def test_the_repr_of_an_expired_aggregate_does_not_load_in_an_async_session():
    async def describe():
        engine = create_async_engine("sqlite+aiosqlite://")
        async with engine.begin() as connection:
            await connection.run_sync(Base.metadata.create_all)
        async with AsyncSession(engine) as session:
            session.add(aggregate := Dataclass(id=1, name=""))
            await session.commit()
            result = repr(aggregate), session.in_transaction()
        await engine.dispose()
        return result

    assert asyncio.run(describe()) == ("Dataclass(id=1, <not loaded>)", False)


def test_a_sqlmodel_table_has_only_the_columns_that_it_declares():
    class Timestamps(sqlmodel.SQLModel, registry=orm.registry()):
        created_at: dt.datetime = NOON

    class Coupon(Timestamps, AggregateRoot, table=True):
        __transient__ = ("updated_by", "is_deleted")
        code: str = sqlmodel.Field(primary_key=True)
        updated_at: dt.datetime

    coupon = Coupon(code="a")
    assert set(Coupon.__table__.c.keys()) == {"code", "created_at", "updated_at"}
    assert Coupon.model_fields["updated_at"].is_required()
    assert (coupon.created_at, coupon.updated_by) == (NOON, None)

    coupon.mark_modified(NOON, by="ann")
    coupon.mark_deleted()
    assert (coupon.updated_at, coupon.updated_by, coupon.is_deleted) == (NOON, "ann", True)


def test_a_dataclass_may_declare_the_audit_columns():
    class Other(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class Coupon(Other, Versioned, AggregateRoot):
        __tablename__ = "coupons"
        created_at: Mapped[dt.datetime]
        id: Mapped[int] = mapped_column(primary_key=True)

    assert Coupon(NOON, 1).created_at == NOON


@pytest.mark.parametrize(
    "name", ["shop:order", "shop/order", "Sales Order", "订单", property(lambda _: "order")]
)
def test_the_name_attribute_may_be_any_string(name):
    class Named(AggregateRoot):
        aggregate_name = name

    aggregate = Named(id=1)
    aggregate.collect_event(Renamed(aggregate_id=1))

    assert len(aggregate.triggered_events) == 1


def test_a_name_attribute_of_none_is_no_name():
    class Unnamed(AggregateRoot):
        aggregate_name = None

    with pytest.raises(TypeError, match="Unnamed has no name"):
        Unnamed(id=1).collect_event(Renamed(aggregate_id=1))


def test_the_name_attribute_is_validated():
    with pytest.raises(TypeError, match=r"Comma\.aggregate_name must be a string"):

        class Comma(db.Model, AggregateRoot):
            aggregate_name = ("order",)

    with pytest.raises(TypeError, match="would become a column: annotate it as ClassVar"):

        class Column(ModelBase, AggregateRoot):
            aggregate_name: str = "order"


def test_versioned_rejects_a_mapping_that_it_cannot_version():
    class Other(orm.DeclarativeBase):
        pass

    class Parent(Other):
        __tablename__ = "parents"
        id: Mapped[int] = mapped_column(primary_key=True)

    with pytest.raises(TypeError, match="add Versioned to Parent"):

        class Child(Parent, Versioned):
            pass

    with pytest.raises(TypeError, match="already has the version_id_col"):

        class Twice(Other, Versioned):
            __tablename__ = "twice"
            id: Mapped[int] = mapped_column(primary_key=True)
            revision: Mapped[int] = mapped_column()
            __mapper_args__: ClassVar = {"version_id_col": revision}


def a_document(**attributes):
    namespace = {"__tablename__": "documents", "id": mapped_column(sa.Integer, primary_key=True)}
    bases = orm.declarative_base(), Versioned, AggregateRoot
    return type("Document", bases, namespace | attributes)


@pytest.mark.parametrize(
    ("attribute", "column"),
    [
        ("release", mapped_column("version", sa.Integer)),
        ("release", sa.Column("version", sa.Integer, key="release")),
        ("version", mapped_column(sa.String)),
        ("version", mapped_column("release", sa.Numeric)),
        ("version", mapped_column(sa.Integer, primary_key=True)),
        ("version", mapped_column(sa.Integer, sa.ForeignKey("documents.id"))),
        ("version", property(lambda _: "2.4.1")),
    ],
)
def test_versioned_does_not_take_over_business_data(attribute, column):
    with pytest.raises(TypeError, match=r'Versioned .* mapped_column\("lock_version"\)'):
        a_document(**{attribute: column})


def test_versioned_does_not_take_over_a_declared_integer():
    class Numbered:
        version: Mapped[int]

    class Models(sqlmodel.SQLModel, registry=orm.registry()):
        pass

    message = r"Versioned would overwrite \w+\.version, which the class declares"
    for column in (mapped_column(sa.Integer), sa.Column("release", sa.Integer)):
        with pytest.raises(TypeError, match=message):
            a_document(version=column)
    with pytest.raises(TypeError, match=message):

        class WithMixin(orm.declarative_base(), Numbered, Versioned, AggregateRoot):
            __tablename__ = "with_mixin"
            id: Mapped[int] = mapped_column(primary_key=True)

    with pytest.raises(TypeError, match=message):

        class WithField(Models, Versioned, AggregateRoot, table=True):
            id: int = sqlmodel.Field(primary_key=True)
            version: int = 1


def test_a_declared_counter_is_named_as_the_version_column():
    column = mapped_column(sa.Integer)
    document = a_document(version=column, __mapper_args__={"version_id_col": column})

    assert sa.inspect(document).version_id_col is document.__table__.c.version


def test_a_business_column_named_version_can_stay():
    document = a_document(
        release=mapped_column("version", sa.String),
        version=mapped_column("lock_version", sa.Integer),
    )

    assert sa.inspect(document).version_id_col.name == "lock_version"


def test_the_version_may_be_a_synonym():
    document = a_document(
        revision=mapped_column("version", sa.Integer), version=orm.synonym("revision")
    )

    assert sa.inspect(document).version_id_col.name == "version"
