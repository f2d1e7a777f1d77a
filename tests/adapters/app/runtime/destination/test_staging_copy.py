"""One command makes a copy of production's database safe for staging."""

import contextlib
import shutil

import pytest
import redis
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Retry
from tests.adapters.app.runtime.destination.deployment import with_redis
from tests.adapters.cli.test_commands import pytestmark as of_cli
from tests.support import servers
from tests.support.databases import EVERY_DATABASE
from tests.support.durable.service import Step, publish, rows
from tests.support.durable.workflow import Begun, Moved, Trip, a_saga_app, logs, make_due, send
from tests.support.waiting import eventually

pytestmark = [of_cli, with_redis]


class Service:
    """A read model, a saga, and a subscriber that fails in production."""

    def __init__(self, deployment, name, url):
        metadata = sa.MetaData()
        Trip.__table__.to_metadata(metadata)
        sales = sa.Table("sales", metadata, sa.Column("label", sa.String(40), primary_key=True))
        self.engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.topic = name + deployment.suffix
        self.mailed = []
        self.app = a_saga_app(
            self.engine,
            {"durable.poll-interval": "50ms"},
            metadata=metadata,
            archive=True,
            group=name,
            **deployment.broker(name),
        )

        @self.app.read_model("sales", tables=[sales])
        def count(event: Step, session: orm.Session):
            session.execute(sales.insert().values(label=event.label))

        @self.app.subscriber("mail", retry=Retry(attempts=1))
        def mail(event: Step):
            if name == "production":
                raise ValueError("the mail server rejects it")
            self.mailed.append(event.label)

        metadata.create_all(self.engine)

    def sales(self):
        return sorted(label for (label,) in rows(self.engine, "SELECT label FROM sales"))

    def count(self, table, status):
        return rows(self.engine, f"SELECT COUNT(*) FROM {table} WHERE status = '{status}'")[0][0]

    def published(self):
        with redis.Redis.from_url(servers.redis_url()) as client:
            return sum(client.xlen(key) for key in client.scan_iter(f"{self.topic}*", count=10_000))


@contextlib.contextmanager
def copy_of(database, folder):
    url = database.url
    database.dispose()
    if url.get_backend_name() == "sqlite":
        yield url.set(database=str(shutil.copy(url.database, folder / "staging.db")))
        return
    admin = sa.create_engine(servers.postgresql_url(), isolation_level="AUTOCOMMIT")
    with admin.connect() as connection:
        connection.exec_driver_sql(f"CREATE DATABASE {url.database}_copy TEMPLATE {url.database}")
        try:
            yield url.set(database=f"{url.database}_copy")
        finally:
            connection.exec_driver_sql(f"DROP DATABASE {url.database}_copy WITH (FORCE)")
    admin.dispose()


@pytest.mark.parametrize("database", EVERY_DATABASE[:2], indirect=True)
def test_staging_continues_all_work_without_touching_production(
    deployment, database, call, tmp_path
):
    production = Service(deployment, "production", database.url)
    with production.app:
        publish(production.app, "a1")
        send(production.app, Begun, "later", source="t")
        eventually(lambda: production.sales() == ["a1"] and logs(database) == {"k": "later"})
        eventually(lambda: production.count("durable_delivery", "FAILED") == 1)
    writer = deployment.hand_wired(is_eager=False)
    pending = deployment.commit(writer)
    writer.engine.dispose()

    with copy_of(database, tmp_path) as url:
        staging = Service(deployment, "staging", url)
        with pytest.raises(ConfigurationError, match=r"is a copy .* `pragmatic-ddd move-outbox`"):
            staging.app.start()

        assert call("move-outbox --yes", staging.app).code == 0

        assert (staging.published(), staging.count("outbox_message", "PENDING")) == (0, 1)
        assert call("replay --all --yes --subscriber mail", staging.app).code == 0
        with staging.app:
            publish(staging.app, "z1")
            send(staging.app, Moved, "on", source="t")
            eventually(lambda: logs(staging.engine) == {"k": "later on"})
            make_due(staging.engine)
            eventually(lambda: logs(staging.engine) == {"k": "later on timeout+echo"})
            eventually(lambda: staging.sales() == sorted(staging.mailed) == [pending, "a1", "z1"])
        assert rows(staging.engine, "SELECT DISTINCT consumer_group FROM durable_delivery") == [
            ("staging",)
        ]

    assert production.published() == 2
    assert deployment.recorded() == [("redis:production", "production")]
