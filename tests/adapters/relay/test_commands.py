"""The operator commands of ``python -m pragmatic_ddd_relay``."""

import datetime as dt
import io
import logging
import shlex
import subprocess
import sys
from collections.abc import Iterator
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path

import pytest

from pragmatic_ddd.ports import FailedTry, OutboxMessage, OutboxStatus
from pragmatic_ddd.testing.messages import a_message
from pragmatic_ddd_relay.command_line import main
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore, metadata
from tests.adapters.relay.shop import outbox_in
from tests.support.script import ROOT, child_environment

pytestmark = pytest.mark.extended

_TIMEOUT_SECONDS = 40
_APP = ["--app", "tests.adapters.relay.shop:application"]


class Operator:
    """Runs commands against an outbox in a SQLite file."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self.store: SqlAlchemyOutboxStore = outbox_in(file)
        metadata.create_all(self.store.engine)

    def add_dead_letters(
        self, *messages: OutboxMessage, error: str = "EventPublishError: no"
    ) -> None:
        self.store.store(messages)
        claimed = self.store.claim_pending(batch_size=100, lease=dt.timedelta(minutes=1))
        assert len(claimed) == len(messages)
        self.store.mark_failed([FailedTry(claimed=row, error=error) for row in claimed])

    def status(self, message_id: str) -> OutboxStatus:
        entry = self.store.find(message_id)
        assert entry is not None
        return entry.status

    def run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command in this process, which saves importing SQLAlchemy again."""
        out, err = io.StringIO(), io.StringIO()
        with pytest.MonkeyPatch.context() as patch, redirect_stdout(out), redirect_stderr(err):
            patch.setenv("OUTBOX_FILE", str(self._file))
            patch.setattr("tests.adapters.relay.shop.outbox_in", lambda _: self.store)
            patch.setattr(logging.root, "handlers", [])  # so that main() logs to stderr
            level = logging.root.level
            try:
                code = main([*arguments, *_APP])
            except SystemExit as error:
                code = error.code
            finally:
                logging.root.setLevel(level)
        return subprocess.CompletedProcess(arguments, code, out.getvalue(), err.getvalue())

    def run_process(
        self, *arguments: str, encoding: str = "utf-8"
    ) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [sys.executable, "-m", "pragmatic_ddd_relay", *arguments, *_APP],
            cwd=ROOT,
            env=child_environment(OUTBOX_FILE=str(self._file), PYTHONIOENCODING=encoding),
            capture_output=True,
            text=True,
            timeout=_TIMEOUT_SECONDS,
            check=False,
        )


@pytest.fixture
def operator(tmp_path: Path) -> Iterator[Operator]:
    operator = Operator(tmp_path / "outbox.db")
    yield operator
    operator.store.engine.dispose()


def test_the_backlog_is_counted_without_starting_anything(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1", of="a"))
    operator.store.store([a_message("m2", of="b"), a_message("m3", of="c")])

    done = operator.run("backlog")

    assert (done.returncode, done.stderr) == (0, "")
    *counts, age = done.stdout.splitlines()
    assert counts == ["pending 2", "processing 0", "failed 1"]
    name, seconds = age.split()
    assert name == "oldest_unsent_age_seconds"
    assert 0 <= float(seconds) < 600


def test_dead_letters_are_listed_one_per_line_in_columns(operator: Operator) -> None:
    operator.add_dead_letters(
        a_message("m1", of="a\tb\x1b[2J"), error="RuntimeError: first\nsecond " + "x" * 3000
    )
    operator.add_dead_letters(a_message("m2", of="é"))
    entry = operator.store.find("m1")
    assert entry is not None

    done = operator.run("failed")

    assert (done.returncode, done.stderr) == (0, "")
    first, second = done.stdout.splitlines()
    *columns, error = first.split("\t")
    assert columns == [
        "m1",
        entry.message.aggregate_type,
        r"a\tb\x1b[2J",
        entry.message.event_type,
        "1",
        entry.created_at.isoformat(timespec="seconds"),
    ]
    assert error.startswith("RuntimeError: first second xxx")
    assert error.endswith("x…")
    assert len(error) <= 1000
    assert second.split("\t")[2] == "é"


def test_unprintable_characters_are_escaped(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1", of="é"))

    done = operator.run_process("failed", encoding="ascii")

    assert done.returncode == 0, done.stderr
    assert done.stdout.split("\t")[2] == r"\xe9"


def test_dead_letters_are_paginated(operator: Operator) -> None:
    operator.add_dead_letters(*[a_message(f"m{number}", of=str(number)) for number in range(3)])

    page = operator.run("failed", "--limit", "2")
    rest = operator.run("failed", *page.stderr.split()[-2:])
    nothing = operator.run("failed", "--after-id", "99")

    assert [line.split("\t")[0] for line in page.stdout.splitlines()] == ["m0", "m1"]
    assert page.stderr == "there may be more: --after-id 2\n"
    assert [line.split("\t")[0] for line in rest.stdout.splitlines()] == ["m2"]
    assert (nothing.returncode, nothing.stdout) == (0, "")
    assert nothing.stderr == "no dead letters after id 99\n"


def test_a_closed_pipe_ends_the_list_without_an_error(operator: Operator) -> None:
    operator.add_dead_letters(*[a_message(f"m{number}", of=str(number)) for number in range(50)])
    operator.add_dead_letters(a_message("m", of="a"), error="x" * 4000)
    python = shlex.quote(sys.executable)
    command = f"{python} -m pragmatic_ddd_relay failed --app tests.adapters.relay.shop:"

    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {command}application | true"],
        cwd=ROOT,
        env=child_environment(OUTBOX_FILE=str(operator.store.engine.url.database)),
        capture_output=True,
        text=True,
        timeout=_TIMEOUT_SECONDS,
        check=False,
    )

    assert (done.returncode, done.stderr) == (0, "")


def test_an_empty_list_of_dead_letters_is_reported(operator: Operator) -> None:
    done = operator.run("failed")

    assert (done.returncode, done.stdout, done.stderr) == (0, "", "no dead letters\n")


def test_dead_letters_are_replayed(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1", of="a"), a_message("m2", of="b"))

    done = operator.run("replay", "m1", "m2", "m1")

    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout == "replayed 2 of 2; a relay will send them on its next poll\n"
    assert operator.status("m1") == operator.status("m2") == OutboxStatus.PENDING


def test_ignored_ids_are_reported_and_fail_the_replay(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1", of="a"), a_message("m2", of="b"))
    operator.store.skip(["m2"], by="ann", reason="no")

    done = operator.run("replay", "m1", "m2", "m\n9")

    assert done.returncode == 1
    assert done.stdout.startswith("replayed 1 of 3;")
    assert done.stderr.splitlines() == [
        "m2: ignored, its status is SKIPPED; only replay --out-of-order resends it",
        r"m\n9: ignored, not found in the outbox",
    ]


def test_skipped_messages_are_replayed_with_out_of_order(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1"))
    operator.store.skip(["m1"], by="ann", reason="no")

    done = operator.run("replay", "m1", "--out-of-order")

    assert (done.returncode, done.stderr) == (0, "")
    assert operator.status("m1") == OutboxStatus.PENDING


def test_skip_stores_the_operator_and_the_reason(operator: Operator) -> None:
    operator.add_dead_letters(a_message("m1"))

    done = operator.run_process(
        "skip", "m1", "m9", "--by", "ann", "--reason", "there are no unicorns"
    )

    assert done.returncode == 1
    assert done.stdout.startswith("skipped 1 of 2;")
    assert done.stderr == "m9: ignored, not found in the outbox\n"
    entry = operator.store.find("m1")
    assert entry is not None
    assert entry.status == OutboxStatus.SKIPPED
    assert "ann" in str(entry.last_error)
    assert "there are no unicorns" in str(entry.last_error)


def test_an_unreadable_outbox_gives_a_one_line_error(operator: Operator) -> None:
    metadata.drop_all(operator.store.engine)

    done = operator.run("failed")

    assert (done.returncode, done.stdout) == (1, "")
    (line,) = done.stderr.splitlines()
    assert line.startswith("error: ")
    assert "no such table" in line


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["replay"], "MESSAGE_ID"),
        (["skip", "m1", "--by", "ann"], "--reason"),
        (["skip", "m1", "--by", " ", "--reason", "no"], "argument --by: must not be blank"),
        (["skip", "m1", "--by", "ann", "--reason", ""], "argument --reason: must not be blank"),
        (["failed", "--limit", "0"], "argument --limit: must be a positive integer, got 0"),
        (["failed", "--limit", "x"], "argument --limit"),
    ],
)
def test_invalid_arguments_change_nothing(
    operator: Operator, arguments: list[str], reason: str
) -> None:
    operator.add_dead_letters(a_message("m1"))

    done = operator.run(*arguments)

    assert done.returncode == 2
    assert reason in done.stderr
    assert operator.status("m1") == OutboxStatus.FAILED
