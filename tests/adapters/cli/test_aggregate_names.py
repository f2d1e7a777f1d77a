"""``events check`` fails for a renamed aggregate."""

import json
import sys
import types
from pathlib import Path

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd_app import Application, Versioned
from tests.adapters.cli.test_commands import cli, pytestmark

__all__ = ["cli", "pytestmark"]

FILE = Path("events.lock.json")


class Paid(DomainEvent, name="shop.paid"):
    pass


@pytest.fixture
def events(cli, monkeypatch):
    def run(words, name="shop.order", table="orders"):
        class Base(orm.DeclarativeBase):
            pass

        class Order(Base, Versioned, AggregateRoot, name=name):
            __tablename__ = table
            id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

        engine = sa.create_engine("sqlite:///missing/shop.db")  # connecting would fail
        app = Application.service("shop", engine, metadata=Base.metadata, events=[Paid])
        monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app, Order=Order))
        return cli(f"events {words} --app shop:app")

    assert run("lock").code == 0
    return run


def test_a_new_name_fails_until_it_is_accepted(events):
    result = events("check", name="shop.purchase")

    assert result.code == 1
    assert (
        "shop.order: breaks stored events: the aggregate is now named shop.purchase" in result.out
    )
    assert events("lock", name="shop.purchase").code == 1
    assert events("lock --forget shop.order", name="shop.purchase").code == 0
    assert events("check --strict", name="shop.purchase").code == 0


@pytest.mark.parametrize("change", [{"table": "sales"}, {"table": "carts", "name": "shop.cart"}])
def test_a_renamed_table_or_a_replaced_aggregate_passes(events, change):
    assert events("check --strict", **change).code == 0


def test_a_file_without_aggregates_passes_and_gains_them(events):
    content = json.loads(FILE.read_text())
    aggregates = content.pop("aggregates")
    FILE.write_text(json.dumps(content))

    assert events("check --strict").code == 0
    assert events("lock").code == 0
    assert json.loads(FILE.read_text())["aggregates"] == aggregates == {"shop.order": "orders"}
