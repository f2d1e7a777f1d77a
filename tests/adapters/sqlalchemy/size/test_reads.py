"""No routine operation reads more as finished rows accumulate, and no start as work waits.

Every operation runs on two databases, one of which has ten times as many finished rows.
"""

import contextlib
import re
from pathlib import Path

import pytest
import sqlalchemy as sa
import typer

from pragmatic_ddd_cli import commands
from pragmatic_ddd_console import Console
from pragmatic_ddd_sqlalchemy.operations import aggregate_index
from tests.adapters.sqlalchemy.size import operations, service
from tests.adapters.sqlalchemy.size.deployment import Deployment
from tests.adapters.sqlalchemy.size.read_counter import ReadCounter
from tests.support.databases import is_mysql, own_database

# The oldest supported typer imports names that click has deprecated.
pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")

_MANUAL = Path(__file__).parents[4] / "docs" / "limits" / "operations.md"
_SCAN = "list --field product=vase"
# A scan reads every added row. Polls and deeper indexes stay far below this share of them.
_TOLERATED_SHARE = 0.2


def _command_names(group, prefix=""):
    for name, command in group.commands.items():
        if hasattr(command, "commands"):
            yield from _command_names(command, f"{prefix}{name} ")
        else:
            yield prefix + name


def test_every_command_and_page_is_measured_or_listed(monkeypatch, tmp_path):
    monkeypatch.setenv(service.URL_VARIABLE, f"sqlite:///{tmp_path}/unused.db")
    with service.opened_app() as app:
        pages = [" ".join(route) for route in Console(app, auth=lambda _: "operator")._routes]
    names = [*pages, *_command_names(typer.main.get_command(commands._cli))]
    lists = [operations.ROUTINE, operations.PURGES, operations.WITH_A_BACKLOG]
    lists += [*operations.SCANS.values(), *operations.NOT_MEASURED.values()]
    listed = [operation for operations_of_list in lists for operation in operations_of_list]
    # A form is opened before it is sent.
    listed += [operation.replace("POST ", "GET ") for operation in listed]

    missing = [
        name
        for name in names
        if not any(re.match(rf"{re.escape(name)}($|[ ?])", operation) for operation in listed)
    ]

    assert missing == []


def test_the_manual_lists_the_same_scans():
    section = _MANUAL.read_text().partition("\n## What scans\n")[2].partition("\n## ")[0]

    _, *kinds = re.findall(r"^\| (.+?) \|", section, re.MULTILINE)

    assert kinds == list(operations.SCANS)


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "server",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("postgresql", "mariadb")],
)
def test_reads_do_not_grow(server, tmp_path, monkeypatch):
    if server == "mariadb" and is_mysql():
        pytest.skip("MySQL has neither the counter Rows_read nor sequence tables")
    # The library's bounds must be below the smaller size.
    monkeypatch.setattr(aggregate_index, "NEARBY_IDS", 200)

    _compare(server, 2_000, 20_000, tmp_path, monkeypatch)


@pytest.mark.slow
@pytest.mark.service("postgresql")
@pytest.mark.timeout(3600)
def test_reads_do_not_grow_up_to_a_million_rows(tmp_path, monkeypatch):
    _compare("postgresql", 100_000, 1_000_000, tmp_path, monkeypatch)


def _compare(server, small_size, large_size, folder, monkeypatch):
    waiting = large_size // 5

    def reads_at(size):
        with own_database(server, folder) as url, contextlib.ExitStack() as stack:
            monkeypatch.setenv(service.URL_VARIABLE, url)
            engine = sa.create_engine(url)
            stack.callback(engine.dispose)
            counter = stack.enter_context(ReadCounter(engine).listening())
            return _measure(Deployment(engine, counter, size, largest_size=large_size), waiting)

    small = reads_at(small_size)
    large = reads_at(large_size)
    for name, count in small.items():  # shown for a failure, or with -s
        print(f"{count:10,} {large[name]:10,}  {name}")

    tolerance = _TOLERATED_SHARE * (large_size - small_size)
    grown = {name for name in small if large[name] - small[name] > tolerance}
    added_reads = large["a start, all waiting"] - large["a start, a tenth waiting"]
    if added_reads > waiting / 2:
        grown.add("a start, as more work waits")
    assert grown == {_SCAN}  # which shows that the counter notices a scan


def _measure(deployment, waiting):
    """Return the reads of each operation, by a name that includes the state of the database."""
    reads = deployment.reads_of([_SCAN])
    reads |= deployment.reads_of_events()
    reads |= deployment.reads_of_an_idle_period()
    reads |= deployment.reads_of_a_purge()
    deployment.add_expired("expired")
    reads |= deployment.reads_of([*operations.ROUTINE, *operations.PURGES])

    deployment.add_aggregate_index()
    indexed = deployment.reads_of([*operations.BY_AGGREGATE, *operations.EVENT_VIEWS])
    # The planner must not prefer the new index, in which a busy order has many entries.
    indexed |= deployment.reads_of_events()
    reads |= {f"with the index: {name}": count for name, count in indexed.items()}

    deployment.add_waiting("first", waiting // 10)
    reads["a start, a tenth waiting"] = deployment.reads_of_a_start_without_counts()
    deployment.add_waiting("second", waiting - waiting // 10)
    reads["a start, all waiting"] = deployment.reads_of_a_start_without_counts()

    deployment.add_unsent(waiting)
    backlog = deployment.reads_of(operations.WITH_A_BACKLOG)
    return reads | {f"with a backlog: {name}": count for name, count in backlog.items()}
