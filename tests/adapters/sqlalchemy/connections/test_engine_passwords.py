"""Errors about an engine never show its password. Nothing here opens a connection."""

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError, UnitOfWorkError
from pragmatic_ddd_sqlalchemy.connections.engine import check_same_database, refuse_unsafe
from tests.support.passwords import assert_hidden

PASSWORD = "zqjjjj&zqkkkk=zqvvvv"
URL = f"postgresql+psycopg://ops@127.0.0.1:1/shop?password={PASSWORD}"


@pytest.mark.parametrize(
    "options", [{"isolation_level": "AUTOCOMMIT"}, {"poolclass": sa.StaticPool}]
)
def test_an_unsuitable_engine_is_named_without_its_options(options):
    with pytest.raises(ConfigurationError, match=r"127\.0\.0\.1:1/shop") as caught:
        refuse_unsafe(sa.create_engine(URL, **options))

    assert_hidden(PASSWORD, caught.value)


def test_different_databases_are_named_without_their_options():
    with pytest.raises(UnitOfWorkError, match=r"/other.*/shop") as caught:
        check_same_database(sa.create_engine(URL.replace("shop", "other")), sa.create_engine(URL))

    assert_hidden(PASSWORD, caught.value)


def test_a_host_that_holds_the_rest_of_a_password_is_rejected():
    engine = sa.create_engine("postgresql+psycopg://ops:zqjjjj@zqkkkk@127.0.0.1:1/shop")

    with pytest.raises(ConfigurationError, match="%40") as caught:
        refuse_unsafe(engine)

    assert_hidden("zqjjjj@zqkkkk", caught.value)
