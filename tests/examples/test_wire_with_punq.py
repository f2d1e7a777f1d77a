"""The punq composition root delivers an event with either event manager."""

import ast
import re
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import servers
from tests.support.databases import own_database
from tests.support.page import program
from tests.support.script import ROOT, child_environment, run_program

_EXAMPLE = ROOT / "examples" / "wire_with_punq.py"
_PACKED = r"packed order-[0-9a-f]{8}"


def test_the_event_is_delivered_in_memory(tmp_path: Path) -> None:
    (packed,) = _run(tmp_path, "in-memory")

    assert re.fullmatch(_PACKED, packed)


@pytest.mark.service("rocketmq")
def test_the_topic_is_created_and_the_event_is_delivered_through_rocketmq(tmp_path: Path) -> None:
    topic = f"punq-{secrets.token_hex(4)}"
    group = f"{topic}-warehouse"

    *created, packed = _run(
        tmp_path,
        "rocketmq",
        ROCKETMQ_NAME_SERVER=servers.rocketmq_name_server(),
        ROCKETMQ_CONSUMER_GROUP=group,
        EVENT_TOPIC_DEFAULT=topic,
    )

    assert created == [
        f"topic {topic} created",
        f"topic {group}-dead-letter created",
        f"group {group} created",
    ]
    assert re.fullmatch(_PACKED, packed)


@pytest.mark.service("mariadb")
def test_an_event_takes_at_most_eight_round_trips_on_mariadb(tmp_path: Path) -> None:
    with own_database("mariadb", tmp_path) as url:
        done = run_program("tests.examples.programs.wire_with_punq:print_round_trips", url)

    assert done.returncode == 0, done.stderr
    assert 0 < int(done.stdout) <= 8


def test_the_guide_shows_the_container_of_the_example() -> None:
    guide = program(ROOT / "docs" / "how-to" / "composition-root.md")
    example = _EXAMPLE.read_text(encoding="utf-8")

    assert _function("create_container", guide) == _function("create_container", example)


def _function(name: str, source: str) -> str:
    functions = [node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)]
    return next(ast.unparse(node) for node in functions if node.name == name)


def _run(folder: Path, bus: str, **variables: str) -> list[str]:
    done = subprocess.run(
        [sys.executable, "-W", "error", _EXAMPLE, bus],
        cwd=folder,
        env=child_environment(ROCKETMQ_CLIENT_LOG_DIR=str(folder), **variables),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout.splitlines()
