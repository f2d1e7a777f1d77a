"""A constructor's event is not stored again when a repository loads an unmapped aggregate."""

import dataclasses

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import IUnitOfWork
from pragmatic_ddd.errors import UnitOfWorkError
from pragmatic_ddd_app import AggregateRoot, Application, DomainEvent


class Issued(DomainEvent, name="cards.issued"):
    pass


class Used(DomainEvent, name="cards.used"):
    pass


class WithInit(AggregateRoot, name="cards.card"):
    def __init__(self, id, version=0):  # noqa: A002  # the name of the field
        self.id = id
        self.collect_event(Issued(aggregate_id=id))
        self.version = version


class WithAttrsHook(AggregateRoot, name="cards.card"):
    def __attrs_post_init__(self):
        self.collect_event_later(lambda: Issued(aggregate_id=self.id))


@dataclasses.dataclass(eq=False)
class WithDataclassHook(AggregateRoot, name="cards.card"):
    id: str

    def __post_init__(self):
        self.collect_event(Issued(aggregate_id=self.id))


pytestmark = pytest.mark.parametrize("kind", [WithInit, WithAttrsHook, WithDataclassHook])


@pytest.fixture
def app(tmp_path):
    metadata = sa.MetaData()
    engine = sa.create_engine(f"sqlite:///{tmp_path}/cards.db")
    app = Application.service("cards", engine, metadata=metadata, events=[Issued, Used], roles=[])
    metadata.create_all(engine)
    yield app
    engine.dispose()


def use(app, card):
    def use_card(work: IUnitOfWork, session: orm.Session) -> None:
        card.collect_event(Used(aggregate_id=card.id))
        work.add(card)
        session.connection()  # on which a repository would write the row
        card.version = card.new_version

    app.execute(use_card)


def stored_events(app):
    table = app.outbox.store.table
    with app.engine.connect() as connection:
        return connection.scalars(sa.select(table.c.event_type).order_by(table.c.id)).all()


def test_the_event_of_a_load_is_rejected(app, kind):
    with pytest.raises(UnitOfWorkError, match=f"constructor of {kind.__name__}.*class method"):
        use(app, kind(id="card-1", version=3))

    assert stored_events(app) == []


def test_the_event_of_a_new_aggregate_is_stored(app, kind):
    use(app, kind(id="card-1"))

    assert stored_events(app) == ["cards.issued", "cards.used"]


def test_a_repository_may_discard_the_event(app, kind):
    card = kind(id="card-1", version=3)
    card.clear_work_unit_state()

    use(app, card)

    assert stored_events(app) == ["cards.used"]
