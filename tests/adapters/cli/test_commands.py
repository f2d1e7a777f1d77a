"""The pragmatic-ddd command, called in process except for `run`."""

import datetime as dt
import io
import json
import secrets
import select
import signal
import socket
import sqlite3
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.testing.messages import a_message, failed
from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.terminal import print_table
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, create_sqlite_engine, metadata
from tests.adapters.sqlalchemy.operations.test_outbox_operations import claim, fail, send
from tests.support.databases import OutboxDatabase, own_database
from tests.support.durable.service import TABLES
from tests.support.script import child_environment

# The oldest supported typer imports names that click has deprecated.
pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

OUTBOX_TABLES = ["outbox_message", "outbox_destination"]
APP = (Path(__file__).parent / "programs" / "shop.py").read_text()


@attrs.frozen
class Result:
    code: int
    out: str
    err: str

    @property
    def json(self):
        assert self.code == 0, self.err
        return json.loads(self.out)

    def assert_error(self, code, text):
        assert (self.code, self.out) == (code, "")
        assert self.err.startswith("error: ")
        assert self.err.count("\n") == 1
        assert text in self.err
        assert "hunter2" not in self.err


@pytest.fixture
def cli(capsys, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("PRAGMATIC_DDD_APP", raising=False)
    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", "sqlite:///shop.db")

    def call(words, *more, typed=""):
        monkeypatch.setattr(sys, "stdin", io.StringIO(typed))
        return Result(main([*words.split(), *more]), *capsys.readouterr())

    return call


@pytest.fixture
def store(tmp_path):
    engine = create_sqlite_engine(tmp_path / "shop.db")
    metadata.create_all(engine)
    yield SqlAlchemyOutboxStore(engine)
    engine.dispose()


@pytest.fixture
def module(tmp_path):
    name = f"shop_{secrets.token_hex(4)}"
    (tmp_path / f"{name}.py").write_text(APP)
    yield name
    sys.modules.pop(name, None)


def pass_time(store, duration):
    OutboxDatabase(store.engine, store.table).pass_time(duration)


def on(service, driver):
    return pytest.param(service, driver, marks=pytest.mark.service(service), id=driver)


@pytest.mark.parametrize(
    ("name", "driver"),
    [
        ("sqlite", "sqlite"),
        ("sqlite", "sqlite+aiosqlite"),
        on("postgresql", "postgresql"),
        on("postgresql", "postgresql+asyncpg"),
        on("mariadb", "mysql"),
        on("mariadb", "mysql+asyncmy"),
    ],
)
def test_every_command_works_with_only_a_url(cli, tmp_path, name, driver):
    with own_database(name, tmp_path) as plain:
        url = sa.make_url(plain).set(drivername=driver).render_as_string(hide_password=False)

        def call(words):
            return cli(words, "--database", url, "--json")

        call("status").assert_error(1, "does not exist")
        created = call("schema --create").json["created"]
        assert created == [*OUTBOX_TABLES, "inbox_message", "inbox_watermark"]
        assert call("schema --create").json == {"created": []}
        engine = sa.create_engine(plain, poolclass=sa.NullPool)
        if name == "sqlite":
            engine = create_sqlite_engine(engine.url.database, poolclass=sa.NullPool)
        store = SqlAlchemyOutboxStore(engine)
        send(store, "a-1")
        fail(store, "a-2", "b-1", error="no shelf")
        claim(store, "a-3")

        status = call("status").json
        assert (status["pending"], status["failed"]) == (1, 2)
        assert status["oldest_unsent_seconds"] >= 0
        assert [
            (blocked["aggregate_id"], blocked["waiting"], blocked["error"])
            for blocked in status["blocked"]
        ] == [
            ("a", 1, "no shelf"),
            ("b", 0, "no shelf"),
        ]
        assert len(call("list --status failed --error SHELF --since 1h").json["messages"]) == 2
        assert len(call("show a-2").json["timeline"]) == 3
        assert call("replay --aggregate a --yes").json["changed"] == 1
        assert call("skip b-1 --reason test").json["changed"] == 1
        assert call("resend --since 1h --yes").json["changed"] == 1
        assert call("purge --older-than 0s --yes").json["changed"] == 1
        assert call("status").json["pending"] == 3


def test_stored_values_stay_text(cli, store):
    text = "[bold]x[/] :smile: \x1b[2J\x9b\u202e\nnext"
    message = a_message(text, of=text, payload=text.encode(), headers={text: text})
    store.store([message])
    (claimed,) = store.claim_pending(batch_size=1, lease=dt.timedelta(minutes=1))
    store.mark_failed(failed(claimed, error=text))

    for result in cli("status"), cli("list"), cli("show", text), cli("replay", f"{text}?"):
        output = result.out + result.err
        assert r"[bold]x[/] :smile: \x1b[2J\x9b\u202e" in output
        assert output.replace("\n", "").isprintable()
        assert "\nnext" not in output
    as_json = cli("show --json", text)
    assert as_json.out.isascii()
    assert (as_json.json["payload"], as_json.json["headers"]) == (text, {text: text})


def test_list_names_its_next_page(cli, store):
    send(store, "a-1", "a-2", "a-3")

    first, last = cli("list --limit 2"), cli("list --limit 2 --after-id 2 --json").json

    assert [line.split()[0] for line in first.out.splitlines()] == ["MESSAGE", "a-1", "a-2"]
    assert first.err == "next page: --after-id 2\n"
    assert ([message["message_id"] for message in last["messages"]], last["next_after_id"]) == (
        ["a-3"],
        None,
    )


@pytest.mark.parametrize(
    "command",
    [
        "replay --all",
        "skip --error refused --reason test",
        "resend --since 1h",
        "purge --older-than 0s",
    ],
)
def test_a_bulk_change_needs_confirmation(cli, store, command):
    send(store, "a-1", "b-1")
    fail(store, "c-1", "d-1")
    before = cli("list --json").json

    assert cli(command, "--dry-run").out.startswith(f"would {command.split()[0]} 2 ")
    assert cli(command).code == cli(command, typed="n\n").code == 1
    assert cli("list --json").json == before
    assert cli(command, "--json", typed="y\n").json["changed"] == 2


def test_ids_that_are_not_dead_letters_are_reported(cli, store):
    send(store, "a-1")
    fail(store, "b-1")

    result = cli("skip a-1 b-1 c-1 --by ops --reason test")

    assert (result.code, result.out) == (1, "skipped 1 dead letter\n")
    assert result.err.splitlines() == [
        (
            "error: message a-1 is SENT, not FAILED; for a broker's dead letters, see "
            "`pragmatic-ddd dead-letters`"
        ),
        "error: message c-1 was not found",
    ]
    assert "skipped by ops: test" in store.find("b-1").last_error
    assert "--out-of-order" in cli("replay b-1").err
    assert cli("replay b-1 --out-of-order").code == 0


def test_an_interrupted_resend_prints_the_command_that_continues_it(cli, store):
    send(store, *(f"{number}-1" for number in range(600)))
    updates = []

    def press_ctrl_c(_connection, _cursor, statement, *_):
        if statement.lstrip().startswith("UPDATE"):
            updates.append(statement)
            if len(updates) == 2:
                raise KeyboardInterrupt

    sa.event.listen(sa.Engine, "after_cursor_execute", press_ctrl_c)
    try:
        result = cli("resend --since 1h --yes")
    finally:
        sa.event.remove(sa.Engine, "after_cursor_execute", press_ctrl_c)

    result.assert_error(130, "interrupted")
    requeued = store.backlog().pending
    assert 0 < requeued < 600
    rest = cli(result.err.partition("to continue, run ")[2], "--yes", "--json")
    assert rest.json["changed"] == 600 - requeued


def test_a_terminal_gets_a_progress_bar(cli, store, monkeypatch):
    monkeypatch.setenv("FORCE_COLOR", "1")
    monkeypatch.setenv("TERM", "xterm")
    fail(store, "a-1", "b-1")

    result = cli("replay --all --yes --json")

    assert "2/2" in result.err
    assert result.json["message_ids"] == ["a-1", "b-1"]


def test_purge_keeps_recent_and_unsent_messages(cli, store):
    send(store, *(f"{number}-1" for number in range(501)))
    fail(store, "dead-1")
    pass_time(store, dt.timedelta(days=8))
    send(store, "recent-1")

    assert cli("purge --older-than 7d --yes").out == "purged 501 sent or skipped messages\n"
    assert len(cli("list --json").json["messages"]) == 2


def test_purge_does_not_count_a_row_that_was_requeued_by_hand(cli, store):
    send(store, "a-1", "b-1")
    requeue = store.table.update().filter_by(message_id="a-1").values(status="PENDING")
    with store.engine.begin() as connection:
        connection.execute(requeue)

    result = cli("purge --older-than 0s --yes --json").json

    assert (result["matched"], result["changed"]) == (1, 1)


def test_a_table_aligns_wide_characters(capsys):
    print_table(["ID", "NOTE"], [["订单", "a\tb"], ["abcde", None]])

    assert capsys.readouterr().out == "ID     NOTE\n订单   a\\tb\nabcde  -\n"


def test_purge_does_not_bypass_an_archive(cli, store, module):
    app = f"{module}:create_archiving"
    assert "CREATE TABLE outbox_archive" in cli("schema --app", app).out
    cli("schema --create --app", app)
    send(store, "a-1")

    cli("purge --older-than 0s --yes").assert_error(2, "pass --app")
    assert "archive=True" in cli("purge --older-than 0s --yes --app", f"{module}:app").err
    assert cli("purge --older-than 0s --yes --json --app", app).json["changed"] == 1
    with store.engine.connect() as connection:
        assert connection.scalar(sa.text("SELECT message_id FROM outbox_archive")) == "a-1"


@pytest.mark.parametrize("name", ["app", "create_async"])
def test_an_application_is_imported_from_the_current_directory(cli, module, name):
    def call(words):
        return cli(words, "--app", f"{module}:{name}", "--json")

    assert "shop.db does not exist" in call("status").err
    created = call("schema --create").json["created"]

    durable = [table.name for table in TABLES]
    assert created == [
        *OUTBOX_TABLES,
        *durable,
        "outbox_format",
        "outbox_topic",
        "durable_position",
        "durable_removal",
        "durable_cancellation",
    ]
    assert call("status").json["pending"] == 0


def test_the_printed_schema_creates_valid_tables(cli):
    with closing(sqlite3.connect("shop.db")) as connection:
        connection.executescript(cli("schema --dialect sqlite").out)

    assert cli("schema --create").out == "all tables exist\n"
    assert "CREATE TABLE ops.events" in cli("schema --dialect postgresql --table ops.events").out


@pytest.mark.parametrize(
    ("words", "code", "text"),
    [
        ("status --database sqlite:///typo.db", 1, "typo.db does not exist"),
        ("status --database sqlite+aiosqlite:///file:typo.db?uri=true", 1, "does not exist"),
        ("status --database sqlite://", 2, "expected the path of a SQLite file"),
        ("status --database jdbc:postgresql://db/shop?password=hunter2", 2, "remove jdbc:"),
        ("status --database ops:hunter2@db/shop", 2, "expected a SQLAlchemy URL"),
        ("status --database postgresql://ops:hunter2/shop", 2, "expected a SQLAlchemy URL"),
        ("status --database postgresql://ops:a@hunter2@db/shop", 2, "%40"),
        ("status --database redis://:hunter2@db", 2, "unsupported database 'redis'"),
        ("status --database postgresql+nope://ops:hunter2@db/shop", 2, "postgresql.nope"),
        ("status postgresql://ops:hunter2@db/shop", 2, "unexpected extra argument"),
        (
            "status --table other",
            1,
            "other does not exist: check the URL, or run your migrations",
        ),
        ("status --app a:b --database sqlite:///shop.db", 2, "either --app"),
        ("status --app shop", 2, "expected MODULE:NAME"),
        ("status --app no_such_module:app", 2, "No module named 'no_such_module'"),
        ("status --app os:sep", 2, "sep must be an Application"),
        ("status --app os:getcwd", 2, "the factory must return an Application"),
        ("status --limit 0", 2, "--limit"),
        ("show nothing", 1, "message nothing was not found"),
        ("list --since yesterday", 2, "--since: expected a time"),
        ("list --since 1h --until 2h", 2, "must not be after"),
        ("replay", 2, "either ids"),
        ("replay a-1 --type paid", 2, "either ids"),
        ("replay --error= --yes", 2, "error must be non-empty"),
        ("skip a-1 --reason=", 2, "--reason"),
        ("resend --since 2999-01-01", 2, "--since must not be after"),
        ("purge --older-than 7", 2, "--older-than: expected a duration"),
        ("schema --dialect oracle", 2, "unsupported database 'oracle'"),
        ("run", 2, "run needs --app"),
        ("run --app a:b --log-level loud", 2, "--log-level"),
        ("run --app a:b --database sqlite:///shop.db", 2, "run needs --app"),
        ("run --app a:b --once --roles consume", 2, "--once runs only the relay"),
        ("run --app a:b --once --health-port 0", 2, "--once runs only the relay"),
        ("--database sqlite:///shop.db status", 2, "options follow the command"),
        ("status --table inbox_message", 2, "expected the outbox table"),
        ("dead-letters list", 2, "--broker URL --group NAME"),
        ("dead-letters list --group a --app a:b", 2, "--broker URL --group NAME"),
        ("dead-letters list --group a --broker ops:hunter2@db", 2, "broker must start with"),
        ("dead-letters redrive --group a", 2, "either ids"),
    ],
)
def test_bad_input_gives_one_line(cli, store, words, code, text):
    cli(words).assert_error(code, text)

    assert not list(Path().glob("*typo*"))


@pytest.mark.parametrize("driver", ["postgresql", "postgresql+asyncpg", "mysql", "mysql+asyncmy"])
def test_an_unreachable_database_gives_one_line(cli, driver):
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        url = f"{driver}://ops:hunter2@127.0.0.1:{reserved.getsockname()[1]}/shop"

        cli("status --database", url).assert_error(1, "127.0.0.1")


def test_a_factory_may_be_a_decorated_function(cli, module):
    result = cli("schema --app", f"{module}:injected")

    assert result.code == 0, result.err
    assert "CREATE TABLE" in result.out


def test_a_failing_factory_gives_one_line(cli, module):
    cli("schema --app", f"{module}:app")  # prints while it is imported

    cli("status --app", f"{module}:broken").assert_error(2, "RuntimeError: cannot reach")
    line = APP.partition("raise RuntimeError")[0].count("\n") + 1
    cli("status --app", f"{module}:broken").assert_error(2, f"({module}.py, line {line})")
    cli("status --app", f"{module}:lazy").assert_error(2, "KeyError: 'DATABASE_URL'")
    cli("status --app", f"{module}.py:app").assert_error(2, "shop.app:app for shop/app.py")
    cli("dead-letters list --app", f"{module}:app").assert_error(2, "list --status failed")


def test_status_suggests_the_dead_letters_command_only_for_a_broker(cli, store):
    assert "if you use a broker, see `pragmatic-ddd dead-letters list" in cli("status").err


def test_errors_name_what_to_change(cli, monkeypatch, store, module):
    cli("status --app", f"{module}:app")  # prints while it is imported
    with socket.create_server(("127.0.0.1", 0)) as busy:
        port = busy.getsockname()[1]
        cli(f"run --app {module}:app --health-port {port}").assert_error(2, "or --health-port")

    monkeypatch.setenv("PRAGMATIC_DDD_DATABASE", "shop.db")
    cli("status").assert_error(2, "PRAGMATIC_DDD_DATABASE: expected a SQLAlchemy URL")
    monkeypatch.delenv("PRAGMATIC_DDD_DATABASE")
    cli("schema").assert_error(2, "--dialect")


def test_without_the_extra_the_command_says_how_to_install_it(cli, monkeypatch):
    monkeypatch.setitem(sys.modules, "typer", None)

    cli("status").assert_error(2, 'pip install ".[cli]"')


def test_a_missing_broker_library_is_a_usage_error(cli, module, monkeypatch):
    cli("schema --create --app", f"{module}:app")
    monkeypatch.setenv("ROCKETMQ_SENDER", "native")
    monkeypatch.setenv("ROCKETMQ_LIBRARY", "/nowhere/librocketmq.so")

    result = cli("run --app", f"{module}:create_on_rocketmq")

    assert result.code == 2
    assert "no librocketmq at /nowhere" in result.err


def test_without_arguments_it_lists_the_commands(cli):
    commands = cli("").out.partition("Commands:")[2]

    assert "resend" in commands
    assert "..." not in commands


@pytest.mark.extended
def test_run_relays_and_consumes_until_sigterm(cli, module, tmp_path):
    cli("schema --create --app", f"{module}:app")
    shop = sys.modules[module]
    with shop.app.session() as session, session.begin():
        shop.app.outbox.recorder(session).record("shop.order", "7", shop.Paid(aggregate_id="7"))
    command = [sys.executable, "-P", "-m", "pragmatic_ddd_cli", "run", "--app", f"{module}:app"]

    with subprocess.Popen(
        [*command, "--health-port", "0"],
        env=child_environment(),
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    ) as process:
        # A sent event may not have been handled yet, so wait for the handler's output.
        select.select([process.stdout], [], [], 30)
        process.send_signal(signal.SIGTERM)
        out, err = process.communicate(timeout=30)
    shop.app.engine.dispose()

    assert (process.returncode, out) == (0, "handled 7\n"), err
    assert "roles: consume, relay" in err


@pytest.mark.extended
def test_run_once_delivers_the_due_events_and_exits(cli, module):
    cli("schema --create --app", f"{module}:app")
    shop = sys.modules[module]
    with shop.app.session() as session, session.begin():
        shop.app.outbox.recorder(session).record("shop.order", "7", shop.Paid(aggregate_id="7"))
    shop.app.engine.dispose()

    done = subprocess.run(
        [sys.executable, "-m", "pragmatic_ddd_cli", "run", "--app", f"{module}:app", "--once"],
        env=child_environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert (done.returncode, done.stdout) == (0, "handled 7\n"), done.stderr
    assert "relayed: 1 sent" in done.stderr
