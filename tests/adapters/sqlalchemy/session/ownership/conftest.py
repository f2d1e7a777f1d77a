"""A filled shop, whose tests share one database of each kind, and a library in its own."""

import contextlib
import functools

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy.primitives.misuse import misuse
from tests.adapters.sqlalchemy.session.ownership.library import Book, Library
from tests.adapters.sqlalchemy.session.ownership.shop import Base, Line, Noted, Shop
from tests.support.databases import EVERY_DATABASE, own_database


@pytest.fixture(scope="package")
def empty_shop_on(tmp_path_factory):
    with contextlib.ExitStack() as cleanup:

        @functools.cache
        def create(backend):
            folder = tmp_path_factory.mktemp("shop")
            return Shop(*cleanup.enter_context(_service(backend, folder, Base.metadata)))

        def empty(backend):
            shop = create(backend)
            with shop.engine.begin() as connection:
                for table in (shop.app.store.table, *reversed(Base.metadata.sorted_tables)):
                    connection.execute(table.delete())
            return shop

        yield empty


@contextlib.contextmanager
def _service(backend, folder, models):
    with own_database(backend, folder) as url, contextlib.ExitStack() as cleanup:
        engine = sa.create_engine(url)
        cleanup.callback(engine.dispose)
        if backend == "sqlite":
            sa.event.listen(engine, "connect", _enforce_foreign_keys)
        metadata = sa.MetaData()
        app = Application.service("shop", engine, metadata=metadata, events=[Noted], roles=[])
        cleanup.callback(app.shutdown)
        metadata.create_all(engine)
        models.create_all(engine)
        yield engine, app


def _enforce_foreign_keys(connection, _):
    connection.execute("PRAGMA foreign_keys = ON")


@pytest.fixture
def shop(empty_shop_on):
    misuse.logged_at.clear()
    shop = empty_shop_on("sqlite")
    shop.fill()
    return shop


@pytest.fixture(params=EVERY_DATABASE)
def any_shop(request, empty_shop_on):
    shop = empty_shop_on(request.param)
    shop.fill()
    return shop


@pytest.fixture
def library(request, tmp_path):
    """On SQLite, unless the test is parametrized. A test may change its schema."""
    misuse.logged_at.clear()
    with _service(getattr(request, "param", "sqlite"), tmp_path, Book.metadata) as service:
        library = Library(*service)
        library.fill()
        yield library


@pytest.fixture
def deleted_books():
    yield from _deleted_ids(Book)


@pytest.fixture
def deleted_lines():
    yield from _deleted_ids(Line)


def _deleted_ids(cls):
    """Yield a list that collects the ids for which a delete listener has run."""
    deleted = []

    def record(_mapper, _connection, instance):
        deleted.append(instance.id)

    sa.event.listen(cls, "after_delete", record)
    yield deleted
    sa.event.remove(cls, "after_delete", record)
