"""A filled shop. Its tests share one database of each kind."""

import contextlib
import functools

import pytest
import sqlalchemy as sa

from pragmatic_ddd_app import Application
from pragmatic_ddd_sqlalchemy.misuse import misuse
from tests.adapters.sqlalchemy.session.ownership.shop import Base, Noted, Shop
from tests.support.databases import EVERY_DATABASE, own_database


@pytest.fixture(scope="package")
def empty_shop_on(tmp_path_factory):
    with contextlib.ExitStack() as cleanup:

        @functools.cache
        def create(backend):
            url = cleanup.enter_context(own_database(backend, tmp_path_factory.mktemp("shop")))
            engine = sa.create_engine(url)
            cleanup.callback(engine.dispose)
            if backend == "sqlite":
                sa.event.listen(engine, "connect", _enforce_foreign_keys)
            metadata = sa.MetaData()
            app = Application.service("shop", engine, metadata=metadata, events=[Noted], roles=[])
            cleanup.callback(app.shutdown)
            metadata.create_all(engine)
            Base.metadata.create_all(engine)
            return Shop(engine, app)

        def empty(backend):
            shop = create(backend)
            with shop.engine.begin() as connection:
                for table in (shop.app.store.table, *reversed(Base.metadata.sorted_tables)):
                    connection.execute(table.delete())
            return shop

        yield empty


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
