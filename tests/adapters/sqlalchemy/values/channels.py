"""Each way in which an application writes a value and reads it again."""

import contextlib

import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import AggregateRoot, DomainEvent, Job
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_orjson import ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType, map_aggregate


def class_with(base, annotation):
    return type("Holder", (base,), {"__annotations__": {"content": annotation}}, name="test.holder")


@contextlib.contextmanager
def an_engine():
    engine = sa.create_engine("sqlite://", poolclass=sa.StaticPool)
    try:
        yield engine
    finally:
        engine.dispose()


def delivered(event, *, subscribes=True, **options):
    router = Router()
    if subscribes:

        @router.subscriber("reader")
        def read(received: type(event)): ...

    with an_engine() as engine:
        app = Application.service(
            "shop",
            engine,
            metadata=sa.MetaData(),
            events=[type(event)],
            routers=[router],
            **options,
        )
        encoding = app.outbox.encoding
        return encoding.decode(encoding.encode(event, aggregate_type="holder"))


def through_event(annotation, value):
    return delivered(class_with(DomainEvent, annotation)(aggregate_id="1", content=value)).content


def through_job(annotation, value):
    return delivered(class_with(Job, annotation)(content=value), subscribes=False).content


def through_column(annotation, value):
    column_type = ValueObjectType(ValueCodecs().codec(annotation))
    return through_aggregate(annotation, value, {"content": column_type})


@contextlib.contextmanager
def mapped(annotation, column_types):
    """Yield an aggregate class with the field ``content``, and its database."""
    root = class_with(AggregateRoot, annotation)
    table = sa.Table(
        "holders",
        sa.MetaData(),
        sa.Column("id", sa.Integer, primary_key=True),
        sa.Column("version", sa.Integer, nullable=False),
        *(sa.Column(name, column_type) for name, column_type in column_types.items()),
    )
    map_aggregate(root, table)
    with an_engine() as engine:
        table.create(engine)
        yield root, engine


def through_aggregate(annotation, value, column_types):
    with mapped(annotation, column_types) as (root, engine), orm.Session(engine) as session:
        session.add(root(id=1, content=value))
        session.commit()
        session.expunge_all()
        return session.get(root, 1).content
