"""The settings and versions of MySQL and MariaDB that stop the library, or lose its order."""

import contextlib
import datetime as dt
import types

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, Job
from pragmatic_ddd.errors import OutboxSchemaError
from pragmatic_ddd_app import Application, Router, enqueue
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.operations.doctor.checks import CHECKS
from tests.services.mariadb import MariaDb
from tests.services.port import Port
from tests.services.service import Service
from tests.support.databases import own_database
from tests.support.waiting import eventually

pytestmark = pytest.mark.service("mariadb")

GALERA = (
    "--wsrep-on=ON",
    "--wsrep-provider=/usr/lib/galera/libgalera_smm.so",
    "--wsrep-cluster-address=gcomm://",
    "--binlog-format=ROW",
)


class Paid(DomainEvent, name="shop.paid"):
    pass


class Mail(Job, name="shop.mail"):
    pass


class MariaDbWith(MariaDb):
    options = ()

    def command(self):
        return [*super().command(), *self.options]


def service(url, setting="sql_safe_updates = 0", **options):
    url = sa.make_url(url).set(drivername="mysql+pymysql")
    arguments = {"init_command": f"SET {setting}"}
    engine = sa.create_engine(url, poolclass=sa.NullPool, connect_args=arguments)
    return Application.service("shop", engine, metadata=sa.MetaData(), events=[Paid], **options)


def check(app, name):
    return app.run_checks(skip=set(CHECKS) - {name})[CHECKS.index(name)]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with own_database("mariadb", tmp_path_factory.mktemp("settings")) as url:
        app = service(url)
        app.store.table.metadata.create_all(app.engine)
        yield url


@contextlib.contextmanager
def own_server(folder, *options):
    """Create the tables, and then restart the server with these options."""
    with Port.kept(1) as port:
        mariadb = MariaDbWith(folder, port)
        server = Service(mariadb)
        try:
            server.start()
            app = service(server.url)
            app.store.table.metadata.create_all(app.engine)
            server.stop()
            mariadb.options = options
            server.start()
            yield server.url
        finally:
            server.kill()


@pytest.mark.parametrize("pool", [sa.QueuePool, sa.NullPool])
def test_jobs_run_with_safe_updates_and_the_application_keeps_them(tmp_path, pool):
    router = Router()
    seen = []

    @router.subscriber("mail")
    def mail(job: Mail, session: orm.Session) -> None:
        seen.append(session.scalar(sa.text("SELECT @@sql_safe_updates")))

    with own_database("mariadb", tmp_path) as url, contextlib.ExitStack() as stack:
        arguments = {"init_command": "SET sql_safe_updates = 1"}
        engine = sa.create_engine(url, poolclass=pool, connect_args=arguments)
        stack.callback(engine.dispose)
        app = Application.service("shop", engine, metadata=sa.MetaData(), routers=[router])
        stack.callback(app.store.close)
        app.store.table.metadata.create_all(engine)
        with app:
            with app.session() as session:
                enqueue(session, Mail())
                enqueue(session, Mail(), after=dt.timedelta(milliseconds=1))
                session.commit()
            eventually(lambda: len(seen) == 2)

        assert seen == [1, 1]
        assert check(app, "isolation").findings == ()


def test_safe_updates_are_a_warning_for_a_store_that_shares_the_pool(url):
    engine = service(url, "sql_safe_updates = 1").engine
    app = Application.service(
        "shop", engine, metadata=sa.MetaData(), store=SqlAlchemyOutboxStore(engine)
    )

    (finding,) = check(app, "isolation").findings

    assert (finding.check, finding.severity) == ("isolation", "warning")
    assert "separate_pool=True" in finding.fix
    default = check(service(url), "isolation")
    assert (default.findings, default.notes) == ((), ())


@pytest.mark.parametrize(
    ("version", "roles", "subscribes", "is_rejected"),
    [
        ((8, 0, 19), "write,relay,consume", True, True),
        ((8, 0, 20), "write,relay,consume", True, True),
        ((8, 0, 20), [], True, False),
        ((8, 0, 19), "write,relay,consume", False, False),
        ((8, 0, 21), "write,relay,consume", True, False),
    ],
)
def test_old_mysql_rejects_only_durable_subscribers(
    url, monkeypatch, *, version, roles, subscribes, is_rejected
):
    app = service(url, roles=roles)
    if subscribes:
        app.subscriber("ledger", event_type=Paid)(lambda _: None)
    app.engine.connect().close()
    catalog = type(backend_of(app.engine.dialect).catalog)
    real = catalog.delivery_problems
    old = types.SimpleNamespace(server_version_info=version)  # the other SQL needs the real one
    monkeypatch.setattr(catalog, "delivery_problems", lambda self, _: real(self, old))
    rejected = pytest.raises(OutboxSchemaError, match=r"require MySQL 8\.0\.21")

    assert (check(app, "deliveries").status == "error") is is_rejected
    with rejected if is_rejected else contextlib.nullcontext(), app:
        pass


@pytest.mark.slow
def test_a_read_only_innodb_is_an_error(tmp_path):
    with own_server(tmp_path, "--innodb-read-only") as url:
        finding = check(service(url), "grants").findings[0]

    assert (finding.severity, finding.problem) == ("error", "the database is read-only")
    assert "innodb_read_only" in finding.fix
    assert "turn off" not in finding.fix


@pytest.mark.slow
def test_statements_are_a_warning_only_if_they_are_logged(tmp_path):
    with own_server(tmp_path, "--log-bin=binlog", "--binlog-format=STATEMENT") as url:
        (finding,) = check(service(url), "isolation").findings
        for setting in ("binlog_format = MIXED", "binlog_format = ROW", "sql_log_bin = 0"):
            assert check(service(url, setting), "isolation").findings == ()

    assert finding.severity == "warning"
    assert "binlog_format is STATEMENT" in finding.problem


@pytest.mark.slow
def test_galera_gets_a_note_unless_it_waits_for_the_other_nodes(tmp_path):
    with Port.kept(1) as group:
        listen = f"--wsrep-provider-options=gmcast.listen_addr=tcp://{group.address};gcache.size=8M"
        with own_server(tmp_path, *GALERA, listen, f"--wsrep-node-address={group.address}") as url:
            default = check(service(url), "isolation")
            waiting = check(service(url, "wsrep_sync_wait = 7"), "isolation")

    assert (default.status, waiting.notes) == ("ok", ())
    assert "Galera" in default.notes[0].problem
