"""A bank with two empty accounts. Its tests share one database of each kind."""

import contextlib
import functools

import pytest
import sqlalchemy as sa

from tests.adapters.app.execution.bank import Account, Bank, Base
from tests.support.databases import own_database


@pytest.fixture(scope="package")
def url_of(tmp_path_factory):
    with contextlib.ExitStack() as databases:

        @functools.cache
        def create(backend):
            database = own_database(backend, tmp_path_factory.mktemp("bank"))
            url = sa.make_url(databases.enter_context(database))
            Base.metadata.create_all(Bank(url, "sync").observer)
            return url

        yield create


@pytest.fixture
def url(request, url_of):
    return url_of(getattr(request, "param", "sqlite"))


@pytest.fixture(params=["sync", "async"])
def mode(request):
    return request.param


@pytest.fixture
def bank(url, mode):
    bank = Bank(url, mode, roles=[])
    with bank.observer.begin() as connection:
        for table in reversed(Base.metadata.sorted_tables):
            connection.execute(table.delete())
        connection.execute(sa.insert(Account).values(version=1), [{"id": 1}, {"id": 2}])
    return bank
