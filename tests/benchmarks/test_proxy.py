"""The proxy of the whole-path comparison counts what real drivers send."""

import pytest
import sqlalchemy as sa

from tests.support import servers
from tests.support.costs.proxy import CountingProxy, MysqlParser, PostgresqlParser


def counts_of_a_transaction(url, new_parser, **connect_args: object):
    url = sa.make_url(url)
    with CountingProxy((url.host, url.port), new_parser=new_parser) as proxy:
        proxied = url.set(host="127.0.0.1", port=proxy.port)
        engine = sa.create_engine(proxied, poolclass=sa.NullPool, connect_args=connect_args)
        with engine.connect() as connection:
            before = proxy.counts()
            for length in (1, 300_000):  # the second request needs several reads
                connection.execute(sa.text("SELECT length(:text)"), {"text": "x" * length})
            connection.commit()
            return {name: count - before[name] for name, count in proxy.counts().items()}


@pytest.mark.service("postgresql")
def test_begin_and_commit_are_round_trips_but_not_statements():
    counts = counts_of_a_transaction(
        servers.postgresql_url(), PostgresqlParser, sslmode="disable", gssencmode="disable"
    )

    assert counts == {"statements": 2, "round_trips": 4}


@pytest.mark.service("mariadb")
def test_pymysql_begins_without_a_round_trip():
    counts = counts_of_a_transaction(servers.mariadb_url(), MysqlParser, ssl_disabled=True)

    assert counts == {"statements": 2, "round_trips": 3}
