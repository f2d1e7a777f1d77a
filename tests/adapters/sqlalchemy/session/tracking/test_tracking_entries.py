"""The ways in which a root or a child enters or leaves a session, and what other classes pay."""

import asyncio
import gc
import weakref

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from pragmatic_ddd_app import AggregateRoot, Versioned, invariant
from tests.adapters.sqlalchemy.session.tracking.programs.tracking_entries import (
    Box,
    Checked,
    Crate,
    Note,
    Rack,
    Shelf,
    change,
    create_application,
    fill,
    version,
)
from tests.support.script import run_program

every_class = pytest.mark.parametrize("cls", [Shelf, Rack, Box, Crate])


@pytest.fixture(scope="module")
def app(tmp_path_factory):
    engine = sa.create_engine(f"sqlite:///{tmp_path_factory.mktemp('entries')}/store.db")
    app = create_application(engine)
    with engine.begin() as connection:
        fill(connection)
    yield app
    engine.dispose()


@pytest.fixture(params=["adopted", "factory"])
def session(request, app):
    with app.session() if request.param == "factory" else orm.Session(app.engine) as session:
        yield session


def detached(session, cls):
    with orm.Session(session.bind) as other:
        return other.get(cls, 1)


def load(session, cls):
    return session.get(cls, 1)


def add(session, cls):
    session.add(instance := detached(session, cls))
    return instance


def refresh(session, cls):
    instance = load(session, cls)
    session.commit()
    session.refresh(instance)
    return instance


def merge(session, cls):
    return session.merge(detached(session, cls))


def merge_without_load(session, cls):
    return session.merge(detached(session, cls), load=False)


ENTRIES = [load, add, refresh, merge, merge_without_load]


@every_class
@pytest.mark.parametrize("enter", ENTRIES)
def test_the_first_object_of_a_session_is_tracked(session, cls, enter):
    before = version(session)
    session.rollback()

    change(enter(session, cls))
    session.commit()

    assert version(session) == before + 1


@pytest.mark.parametrize("cls", [Shelf, Box])
@pytest.mark.parametrize("enter", ENTRIES)
def test_the_session_releases_an_expunged_object(session, cls, enter):
    instance = enter(session, cls)
    change(instance)
    orm.attributes.flag_dirty(instance)  # an event without a change would be reported as lost

    session.expunge(instance)
    session.flush()
    reference = weakref.ref(instance)
    del instance
    if reference() is not None:
        gc.collect()

    assert reference() is None


def test_an_unrelated_object_that_a_unit_of_work_adds_again_does_not_prevent_a_retry(app):
    with app.unit_of_work() as work:
        work.session.add(note := Note(id=1))
        work.session.flush()
        work.session.expunge_all()
        note.id = 2
        work.session.add(note)

        assert not work.session.outbox_work.earlier_changes.were_found
        work.rollback()


def test_an_async_session_tracks_what_it_loads(app):
    url = app.engine.url.set(drivername="sqlite+aiosqlite")
    async_app = create_application(create_async_engine(url, poolclass=sa.NullPool))

    async def count_new_versions(cls):
        async with AsyncSession(async_app.engine) as session:
            before = await session.run_sync(version)
            change(await session.get(cls, 1))
            await session.commit()
            return await session.run_sync(version) - before

    assert [asyncio.run(count_new_versions(cls)) for cls in (Rack, Crate)] == [1, 1]


@pytest.mark.parametrize("is_backref", [False, True])
def test_a_class_becomes_a_child_after_its_configuration(session, is_backref):
    base = orm.declarative_base()

    class LateShelf(base, Versioned, AggregateRoot):
        __tablename__ = "shelves"
        id = orm.mapped_column(sa.Integer, primary_key=True)

        @invariant("never broken")
        def is_valid(self):
            return True

    class LateBox(base):
        __table__ = Box.__table__.to_metadata(base.metadata)

    before = version(session)
    base.registry.configure()
    if is_backref:
        LateBox.shelf = orm.relationship(LateShelf, backref="boxes")
    else:
        LateShelf.boxes = orm.relationship(LateBox)

    change(session.get(LateBox, 1))
    session.commit()

    assert version(session) == before + 1


def test_a_class_gains_a_child_after_it_has_raised_an_event(session):
    base = orm.declarative_base()

    class UsedShelf(base, Versioned, AggregateRoot, name="entries.used-shelf"):
        __tablename__ = "shelves"
        id = orm.mapped_column(sa.Integer, primary_key=True)

    class LateBox(base):
        __table__ = Box.__table__.to_metadata(base.metadata)

    shelf = session.get(UsedShelf, 1)
    shelf.collect_event(Checked(aggregate_id=1))
    session.commit()
    UsedShelf.boxes = orm.relationship(LateBox)

    change(shelf.boxes[0])
    labels = shelf.boxes[0].labels
    shelf.collect_event(Checked(aggregate_id=1))
    session.commit()

    assert session.scalar(sa.select(LateBox.labels)) == labels


def test_loading_an_unrelated_class_with_an_invariant_is_rejected(session):
    class Mistaken(orm.declarative_base()):
        __table__ = Box.__table__

        @invariant("never checked")
        def is_valid(self):
            return True

    with pytest.raises(TypeError, match="would never be checked"):
        session.get(Mistaken, 1)


@pytest.mark.extended
def test_an_application_tracks_configured_classes_and_spares_unrelated_ones(tmp_path):
    result = run_program(
        "tests.adapters.sqlalchemy.session.tracking.programs.tracking_entries"
        ":configure_before_the_application",
        f"sqlite:///{tmp_path}/store.db",
    )

    assert result.returncode == 0, result.stderr
    insert_ratio, load_ratio, final_version = map(float, result.stdout.split())
    assert insert_ratio < 1.25
    assert load_ratio < 1.1
    assert final_version == 5
