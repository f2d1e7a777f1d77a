"""The error for an optional composite must agree with what SQLAlchemy loads."""

import dataclasses
import typing

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import AggregateRoot, Application, Versioned


@dataclasses.dataclass(frozen=True)
class Address:
    street: str
    city: str

    def __composite_values__(self):
        return self.street, self.city


def address_or_none(street, city):
    return None if street is None else Address(street, city)


_FORMS = [
    (orm.Mapped[Address | None], [Address], {}),
    (orm.Mapped[typing.Optional[Address]], [Address], {}),  # noqa: UP045
    ("orm.Mapped[Address | None]", [Address], {}),
    (orm.Mapped[Address | None], [address_or_none], {}),
    (orm.Mapped[Address], [Address], {}),
]
if hasattr(orm.composite(), "return_none_on"):
    # SQLAlchemy 2.0 cannot load this form, because it calls the union instead of the class.
    _FORMS.append((orm.Mapped[Address | None], [], {}))
    _FORMS.append((orm.Mapped[Address | None], [Address], {"return_none_on": lambda *_: True}))


@pytest.mark.parametrize(("annotation", "factory", "options"), _FORMS)
def test_it_is_rejected_if_it_is_never_none(annotation, factory, options):
    class Base(orm.DeclarativeBase):
        pass

    class Order(Base, Versioned, AggregateRoot, name="composites.order"):
        __tablename__ = "orders"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        street: orm.Mapped[str | None] = orm.mapped_column()
        city: orm.Mapped[str | None] = orm.mapped_column()
        address: annotation = orm.composite(*factory, "street", "city", **options)

    engine = sa.create_engine("sqlite://")
    app = Application.service("shop", engine, metadata=Base.metadata, roles=[])
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Order).values(id=1, version=1))
    with orm.Session(engine) as session:
        address = session.scalar(sa.select(Order.address))
    if address is not None and annotation != orm.Mapped[Address]:
        with pytest.raises(ConfigurationError, match=r"Order\.address is optional"):
            app.start()
        with app.session() as session, pytest.raises(TypeError, match=r"address is optional"):
            session.get(Order, 1)
    else:
        with app, app.session() as session:
            assert session.get_one(Order, 1).address == address
    engine.dispose()


def test_the_search_for_changes_skips_a_computed_discriminator():
    class Base(orm.DeclarativeBase):
        pass

    class Customer(Base, AggregateRoot, name="composites.customer"):
        __tablename__ = "customers"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        kind = orm.mapped_column(sa.String(20))
        __mapper_args__ = {  # noqa: RUF012  # SQLAlchemy reads it
            "polymorphic_on": sa.case((kind == "company", "company"), else_="person"),
            "polymorphic_identity": "person",
        }

    class Company(Customer):
        vat_number: orm.Mapped[str | None]
        __mapper_args__ = {"polymorphic_identity": "company"}  # noqa: RUF012  # as above

    engine = sa.create_engine("sqlite://")
    app = Application.service("shop", engine, metadata=Base.metadata, roles=[])
    Customer.__table__.create(engine)
    with app.session() as session:
        session.add(Company(id=1, kind="company"))
        session.commit()
        session.get_one(Customer, 1).vat_number = "DE1"
        session.commit()
        stored = session.scalar(sa.select(Company.vat_number))
    engine.dispose()

    assert stored == "DE1"
