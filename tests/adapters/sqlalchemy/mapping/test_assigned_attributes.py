"""Attributes without an annotation, which a constructor or a class method assigns."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd import AggregateRoot, Entity
from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy import map_aggregate
from tests.adapters.sqlalchemy.mapping.test_declarations import orders_with, round_trip, table


def account_class():
    class Account(AggregateRoot, name="mapping.account"):
        def __init__(self, owner):
            self.id = 1
            self._owner = owner
            self.__balance = 5

        @classmethod
        def open(cls, owner):
            account = cls(owner)
            account._branch = "north"
            other = sa.MetaData()
            other.unrelated = True
            return account.with_limit()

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
    accounts.append_column(sa.Column("origin", sa.Text))
    return accounts


def test_they_are_stored_in_their_columns(caplog):
    account = account_class()
    accounts = accounts_without()
    map_aggregate(account, accounts)

    loaded = round_trip(account.open("Ann"), accounts)

    assert loaded.state() == ("Ann", 5, "north", 7)
    assert loaded.owner == "Ann"  # as in 0.6.0, which mapped the column under its own name
    assert not caplog.text


@pytest.mark.parametrize("key", ["owner", "branch"])
def test_one_without_a_column_is_reported_once_with_a_fix_for_map_aggregate(key, caplog, tmp_path):
    account = account_class()
    accounts = accounts_without(key)
    map_aggregate(account, accounts)
    engine = sa.create_engine(f"sqlite:///{tmp_path}/bank.db")
    app = Application.service("bank", engine, metadata=accounts.metadata, roles=[])
    accounts.metadata.create_all(engine)
    with app:
        findings = [str(finding) for finding in app.diagnose()]

    (warning,) = caplog.messages
    assert f"Account._{key} is not mapped" in warning
    assert f"add the column orders.{key}," in warning
    assert sum(f"add the column orders.{key}," in finding for finding in findings) == 1


def test_a_field_keeps_its_column(caplog):
    class Order(AggregateRoot, name="mapping.order"):
        def __init__(self):
            self.id = 1
            self._note = "cached"
            self.note = "stored"

    orders = orders_with(note=sa.Text)
    map_aggregate(Order, orders)

    assert round_trip(Order(), orders).note == "stored"
    assert "Order.note has taken the column orders.note" in caplog.text


def test_a_private_id_and_the_attributes_of_a_child_are_stored(caplog):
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

    loaded = round_trip(Order(id=1, steps=[Step(5), Step(2)]), orders)

    assert [(step.id, step._position) for step in loaded.steps] == [(8, 2), (5, 5)]
    assert not caplog.text


def test_an_assignment_outside_the_class_is_reported_if_it_leaves_a_column_empty(caplog):
    class Order(AggregateRoot, name="mapping.order"):
        pass

    orders = orders_with()
    orders.append_column(sa.Column("owner", sa.Text))
    map_aggregate(Order, orders)
    order = Order(id=1)
    order._owner = "Ann"

    round_trip(order, orders)

    (warning,) = caplog.messages
    assert "Order._owner is not mapped" in warning
    assert "annotate it in the class body" in warning
