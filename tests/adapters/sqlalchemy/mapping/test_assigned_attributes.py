"""Attributes without an annotation, which a constructor or a class method assigns."""

import enum
import re

import pytest
import sqlalchemy as sa

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import EnumValueType, map_aggregate
from tests.adapters.sqlalchemy.mapping.test_declarations import orders_with, round_trip, table
from tests.adapters.sqlalchemy.mapping.tours import Contact


class Status(enum.StrEnum):
    OPEN = "open"


def account_class():
    class Account(AggregateRoot, name="mapping.account"):
        def __init__(self, owner):
            self.id = 1
            self._owner = owner
            self.__balance = 5

        @classmethod
        def open(cls, owner):
            account = cls.blank(owner)
            account._branch = "north"
            other = sa.MetaData()
            other.unrelated = True
            return account.with_limit()

        @classmethod
        def blank(cls, owner):
            return cls(owner)

        def successor(self):
            account = type(self)(self._owner)
            account._former = self.id
            return account

        def with_limit(self):
            self._limit = 7
            return self

        @staticmethod
        def restore():
            account = object.__new__(Account)
            account.origin = "archive"
            return account

        def state(self):
            return self._owner, self.__balance, self._branch, self._limit

    return Account


def accounts_without(*omitted):
    types = {"owner": sa.Text, "balance": sa.Integer, "branch": sa.Text, "limit": sa.Integer}
    accounts = orders_with(**{key: kind for key, kind in types.items() if key not in omitted})
    for key in {"origin", "former"}.difference(omitted):
        accounts.append_column(sa.Column(key, sa.Text))
    return accounts


def test_they_are_stored_in_their_columns(caplog):
    account = account_class()
    accounts = accounts_without()
    map_aggregate(account, accounts)

    loaded = round_trip(account.open("Ann"), accounts)

    assert loaded.state() == ("Ann", 5, "north", 7)
    assert loaded.owner == "Ann"  # as in 0.6.0, which mapped the column under its own name
    assert not caplog.text


@pytest.mark.parametrize("key", ["owner", "branch", "former"])
def test_one_without_a_column_is_reported_once_with_a_fix_for_map_aggregate(key, caplog, tmp_path):
    account = account_class()
    accounts = accounts_without(key)
    map_aggregate(account, accounts)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/bank.db")
    app = Application.service("bank", engine, metadata=accounts.metadata, roles=[])
    accounts.metadata.create_all(engine)
    with app:
        findings = [str(finding) for finding in app.diagnose()]
    engine.dispose()

    (warning,) = caplog.messages
    assert f"Account._{key} is not mapped" in warning
    assert f"add the column orders.{key};" in warning
    assert sum(f"add the column orders.{key};" in finding for finding in findings) == 1


def test_one_without_a_column_is_rejected_if_it_has_a_value():
    account = account_class()
    accounts = accounts_without("branch", "former")
    map_aggregate(account, accounts)

    with pytest.raises(TypeError, match=r"Account\._branch is not mapped.*column orders\.branch;"):
        round_trip(account.open("Ann"), accounts)


def test_a_field_keeps_its_column():
    class Order(AggregateRoot, name="mapping.order"):
        def __init__(self):
            self.id = 1
            self._note = "cached"
            self.note = "stored"

    orders = orders_with(note=sa.Text)
    map_aggregate(Order, orders)

    with pytest.raises(TypeError, match=r"Order\.note and Order\._note both need orders\.note"):
        round_trip(Order(), orders)
    order = Order()
    del order._note
    assert round_trip(order, orders).note == "stored"


def test_a_private_position_leaves_the_order_of_the_list_alone():
    class Step(Entity):
        def __init__(self, position):
            self._id = 10 - position
            self._position = position

        @property
        def id(self):
            return self._id

    class Order(AggregateRoot, name="mapping.order"):
        steps: list[Step]

    orders = orders_with()
    steps = table("steps", orders.metadata, owner=sa.ForeignKey(orders.c.id), position=sa.Integer)
    map_aggregate(Order, orders, children={Step: steps})

    message = "the order of Order.steps and Step._position both need steps.position"
    with pytest.raises(TypeError, match=re.escape(message)):
        round_trip(Order(id=1, steps=[Step(5), Step(2)]), orders)
    order = Order(id=1, steps=[Step(5), Step(2)])
    for step in order.steps:
        del step._position
    assert [step.id for step in round_trip(order, orders).steps] == [5, 8]


def test_an_assignment_outside_the_class_is_rejected_if_it_leaves_a_column_empty():
    class Order(AggregateRoot, name="mapping.order"):
        pass

    orders = orders_with()
    orders.append_column(sa.Column("owner", sa.Text))
    map_aggregate(Order, orders)
    order = Order(id=1)
    order._owner = "Ann"

    with pytest.raises(TypeError, match=r"Order\._owner is not mapped.*annotate it in the class"):
        round_trip(order, orders)


def test_a_column_keeps_its_public_name_for_statements_and_audit_methods():
    class Order(AggregateRoot, name="mapping.order"):
        _owner = "nobody"

        def __init__(self):
            self._owner = "Ann"
            self._is_deleted = False
            self._status = "open"

        @property
        def status(self):
            return self._status.upper()

    orders = orders_with(owner=sa.Text, is_deleted=sa.Boolean, status=sa.Text)
    map_aggregate(Order, orders)
    order = Order()
    order.mark_deleted()

    loaded = round_trip(order, orders)

    assert (loaded._owner, loaded._is_deleted, loaded.status) == ("Ann", True, "OPEN")
    assert {"owner", "is_deleted"} <= set(sa.inspect(Order).column_attrs.keys())


def test_the_source_shows_children_and_value_objects():
    class Step(Entity):
        pass

    class Order(AggregateRoot, name="mapping.order"):
        __transient__ = ("_first",)
        _current = None

        def __init__(self, contact: Contact):
            self._contact = contact
            self._current: Step | None = None
            self._first = None
            self._steps: list[Step] = [Step(id=1)]
            self._status = Status.OPEN

        def forget(self):
            self._contact = None

    orders = orders_with(status=EnumValueType(Status))
    for key in ("contact_phone", "contact_email"):
        orders.append_column(sa.Column(key, sa.Text))
    steps = table("steps", orders.metadata, owner=sa.ForeignKey(orders.c.id))
    map_aggregate(Order, orders, children={Step: steps})

    loaded = round_trip(Order(Contact(phone="1")), orders)

    assert (loaded._contact, loaded._steps) == (Contact(phone="1"), [Step(id=1)])
    loaded.forget()
    assert loaded.contact_phone is None
    order = Order(Contact(phone="1"))
    order._current = Step(id=2)
    with pytest.raises(TypeError, match=r"Order\._steps and Order\._current both hold Step"):
        round_trip(order, orders)


def test_a_column_that_would_load_another_type_is_rejected():
    class Order(AggregateRoot, name="mapping.order"):
        def __init__(self):
            self._seats: dict[int, str] = {}
            self._tags = set()

        def open(self):
            self.status = Status.OPEN

    for columns, fix in [
        ({"status": sa.Text}, "EnumValueType(Status)"),
        ({"status": EnumValueType(Status), "seats": sa.JSON}, "codec(dict[int, str])"),
        ({"status": EnumValueType(Status), "tags": sa.JSON}, "codec(set)"),
    ]:
        with pytest.raises(TypeError, match=re.escape(fix)):
            map_aggregate(Order, orders_with(**columns))
