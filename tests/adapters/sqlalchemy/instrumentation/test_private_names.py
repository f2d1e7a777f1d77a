"""SQLAlchemy still has the private names that the library uses."""

import fnmatch
import re

import punq
import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import sqlite
from sqlalchemy.ext.associationproxy import association_proxy
from sqlalchemy.orm.collections import collection_adapter

from pragmatic_ddd_sqlalchemy.instrumentation.private_names import PRIVATE_NAMES, PUNQ_NAMES
from tests.support.script import ROOT


@pytest.fixture
def samples():
    """An object for the first part of each name. Many attributes exist only on instances."""

    class Base(orm.DeclarativeBase):
        pass

    class Line(Base):
        __tablename__ = "lines"
        id = orm.mapped_column(sa.ForeignKey("orders.id"), primary_key=True)

    class Order(Base):
        __tablename__ = "orders"
        id = orm.mapped_column(sa.Integer, primary_key=True)
        size = orm.composite(lambda *parts: parts, sa.Column("width", sa.Integer))
        lines = orm.relationship(Line)
        line_ids = association_proxy("lines", "id")

    engine = sa.create_engine("sqlite://", poolclass=sa.QueuePool)
    Base.metadata.create_all(engine)
    flushes = []
    with orm.Session(engine) as session:
        sa.event.listen(session, "after_flush", lambda _, flush: flushes.append(flush))
        order = Order(id=1)
        assert order.line_ids == []  # the proxy is now cached in the instance
        session.add(order)
        session.flush()
        queries = []
        sa.event.listen(session, "do_orm_execute", lambda state: queries.append(state.statement))
        session.expire(order, ["lines"])
        assert order.lines == []  # runs a lazy load
        yield {
            "AttributeEventToken": orm.AttributeEventToken,
            "Base": Base,
            "ClassManager": Order.__mapper__.class_manager,
            "CollectionAdapter": collection_adapter(order.lines),
            "CompositeProperty": Order.size.property,
            "Dialect": engine.dialect,
            "Engine": engine.execution_options(logging_token="sample"),
            "InstanceState": sa.inspect(order),
            "InstrumentedAttribute": Order.id,
            "Mapper": Order.__mapper__,
            "Pool": engine.pool,
            "RelationshipProperty": Order.lines.property,
            "Select": queries[-1],
            "Session": session,
            "SessionTransaction": session.get_transaction(),
            "TypeEngine": sa.Text(),
            "UOWTransaction": flushes[0],
            "Update": sa.update(Order),
            "UpdateCompileState": sa.sql.base.CompileState.plugins["orm", "update"],
            "Upsert": sqlite.insert(Order).on_conflict_do_update(set_={"id": 2}),
            "instance": order,
            "orm": orm,
            "pool": sa.pool,
            "sql": sa.sql,
            "util": sa.util,
        }
    engine.dispose()


def exists(samples, name):
    owner, *path, attribute = name.split(".")
    found = samples[owner]
    for part in path:
        found = getattr(found, part, None)
    if name == "Session.__binds":
        return hasattr(found, "_Session__binds" if sa.__version__.startswith("2.0.") else "binds")
    if attribute.endswith("*"):
        return bool(fnmatch.filter(vars(found), attribute))
    return hasattr(found, attribute)


def test_sqlalchemy_has_every_listed_name(samples):
    missing = [name for name in PRIVATE_NAMES if not exists(samples, name)]

    assert {name.partition(".")[0] for name in PRIVATE_NAMES} == samples.keys()
    assert not missing, f"SQLAlchemy {sa.__version__} lacks {missing}: see private_names.py"


def test_punq_has_every_listed_name():
    container = punq.Container()
    context = container.registrations.build_context(punq.Container)
    (registration,) = context.all_registrations(punq.Container)
    objects = {"Container": container, "_ResolutionContext": context, "_Registration": registration}

    missing = [name for name in PUNQ_NAMES if not exists(objects, name)]

    assert not missing, f"punq {punq.__version__} lacks {missing}: see private_names.py"


def test_one_module_of_the_core_looks_for_the_attributes_of_sqlalchemy():
    marker = re.compile(r"__mapper__|_sa_(?!pragmatic_ddd|``)|committed_state|\.mapper\b")
    paths = (ROOT / "pragmatic_ddd").rglob("*.py")

    assert [path.name for path in paths if marker.search(path.read_text())] == ["_orm.py"]
