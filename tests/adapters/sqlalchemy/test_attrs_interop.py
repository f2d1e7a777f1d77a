"""Neither attrs nor other libraries take a declarative aggregate for an attrs class."""

import attrs
import cattrs
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.orm import Mapped, mapped_column

from pragmatic_ddd import AggregateRoot, Saga
from pragmatic_ddd.domain.tracking import TrackedList
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import Versioned
from tests.adapters.sqlalchemy import test_existing_models as models


class Base(orm.DeclarativeBase):
    pass


class Process(Base, Versioned, Saga, name="interop.process"):
    __tablename__ = "processes"
    id: Mapped[int] = mapped_column(primary_key=True)


class TenantAggregate(AggregateRoot):
    tenant: Mapped[str]


class Project(Base, Versioned, TenantAggregate, name="interop.project"):
    __tablename__ = "projects"
    id: Mapped[int] = mapped_column(primary_key=True)


class Account(AggregateRoot, name="interop.account"):
    owner: str


def accounts(name):
    return sa.Table(
        name,
        Base.metadata,
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("version", sa.Integer),
        sa.Column("owner", sa.String),
    )


class ImperativeAccount(Account):
    pass


Base.registry.map_imperatively(ImperativeAccount, accounts("imperative_accounts"))


class DeclarativeAccount(Base, Account):
    __table__ = accounts("declarative_accounts")


class Abstract(Base, AggregateRoot):
    __abstract__ = True


class IndirectAccount(Abstract, Account):
    __table__ = accounts("indirect_accounts")


_DECLARATIVE = [
    models.Declarative,
    models.Joined,
    models.OwnColumn,
    models.Dataclass,
    models.Flask,
    models.Model,
    Process,
    Project,
]


@pytest.mark.parametrize("model", _DECLARATIVE)
def test_a_declarative_model_is_not_an_attrs_class(model):
    assert not attrs.has(model)
    # msgspec and cattrs test for the attribute itself.
    assert not hasattr(model, "__attrs_attrs__")
    assert not hasattr(sa.inspect(model).class_manager.new_instance(), "__attrs_attrs__")


def test_cattrs_does_not_reduce_a_model_to_its_id_and_version():
    order = models.Declarative(id=1, name="teapot")

    assert cattrs.Converter().unstructure(order) is order


@pytest.mark.parametrize("model", [models.Declarative, models.Joined, models.Flask, models.Model])
@pytest.mark.parametrize("function", [attrs.asdict, attrs.astuple, attrs.evolve])
def test_attrs_does_not_reduce_a_model_to_its_id_and_version(model, function):
    aggregate = model(id=1, version=3, name="teapot")

    with pytest.raises(attrs.exceptions.NotAnAttrsClassError):
        function(aggregate)


@pytest.mark.parametrize("model", [Account, ImperativeAccount, DeclarativeAccount, IndirectAccount])
def test_an_aggregate_with_attrs_fields_of_its_own_remains_an_attrs_class(model):
    account = model(id=1, version=3, owner="ann")

    assert attrs.has(model)
    assert cattrs.Converter().unstructure(account) == {"id": 1, "version": 3, "owner": "ann"}


def test_a_tracked_list_still_accepts_declarative_entities():
    order = models.Declarative(id=1)
    orders = TrackedList([order])

    order.mark_deleted()

    assert list(orders.changes().updated.values()) == [order]


class Member(models.ModelBase, AggregateRoot):
    name: str


@pytest.mark.parametrize("model", [models.Declarative, models.Dataclass, models.Model, Member])
def test_a_payload_still_cannot_hold_a_declarative_entity(model):
    with pytest.raises(TypeError, match="is an entity: use its id"):
        ValueCodecs().codec(model)
