"""Empty storage for one run: a database, a database and a topic, or a Redis server."""

import functools
import tempfile
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from pathlib import Path

import attrs
import sqlalchemy as sa

from tests.benchmarks.jobs import usage
from tests.benchmarks.whole_path.passes import rocketmq_arguments
from tests.benchmarks.whole_path.server import temporary_database
from tests.services.disposable import disposable
from tests.support import servers


@attrs.frozen(kw_only=True)
class Storage:
    """Where a contender keeps its jobs.

    Attributes:
        cpu_seconds: Returns the CPU time of the whole database or Redis server.
        arguments: Passed to ``Application``.
    """

    url: str
    cpu_seconds: Callable[[], float]
    arguments: Mapping[str, object] = attrs.field(factory=dict)


@contextmanager
def postgresql(driver: str = "postgresql+psycopg") -> Iterator[Storage]:
    with temporary_database(servers.postgresql_url()) as database:
        with sa.create_engine(database.url, poolclass=sa.NullPool).connect() as connection:
            session_pid = connection.scalar(sa.text("SELECT pg_backend_pid()"))
            database.cpu_seconds()  # raises an error unless the server runs on this host
            server_pid = usage.parent_of(session_pid)
        yield Storage(
            url=database.url.set(drivername=driver).render_as_string(hide_password=False),
            cpu_seconds=functools.partial(usage.cpu_seconds, server_pid),
        )


@contextmanager
def mariadb_with_rocketmq() -> Iterator[Storage]:
    with temporary_database(servers.mariadb_url()) as database, ExitStack() as stack:
        url = database.url.update_query_dict({"ssl_disabled": "true"})
        yield Storage(
            url=url.render_as_string(hide_password=False),
            cpu_seconds=database.cpu_seconds,
            arguments=rocketmq_arguments(stack),
        )


@contextmanager
def redis() -> Iterator[Storage]:
    with (
        tempfile.TemporaryDirectory(prefix="redis-") as folder,
        disposable("redis", Path(folder)) as server,
    ):
        yield Storage(
            url=server.url, cpu_seconds=functools.partial(usage.cpu_seconds, server.process.pid)
        )
