"""A host with empty tables. Its tests share one database of each kind."""

import contextlib
import functools

import pytest
import sqlalchemy as sa

from tests.adapters.app.scopes.host import Base, Host, Write
from tests.support.databases import own_database, start_in_wal_mode


@pytest.fixture(scope="package")
def url_of(tmp_path_factory):
    with contextlib.ExitStack() as databases:

        @functools.cache
        def create(backend):
            database = own_database(backend, tmp_path_factory.mktemp("host"))
            url = sa.make_url(databases.enter_context(database))
            host = Host(url, "sync")
            host.create(events=[Write])
            start_in_wal_mode(host.observer)
            Base.metadata.create_all(host.observer)
            return url

        yield create


@pytest.fixture
def url(request, url_of):
    return url_of(getattr(request, "param", "sqlite"))


@pytest.fixture(params=["sync", "async"])
def mode(request):
    return request.param


@pytest.fixture
def host(url, mode):
    host = Host(url, mode)
    with host.observer.begin() as connection:
        for table in reversed(Base.metadata.sorted_tables):
            connection.execute(table.delete())
    yield host
    if not host.is_async:
        host.scoped.remove()
        host.engine.dispose()
