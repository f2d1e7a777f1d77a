"""The fork gate never blocks unnecessarily. See test_forking_processes for when it must."""

from pathlib import Path

import pytest

from tests.support.script import needs_fork, run_program

_PROGRAMS = "tests.adapters.sqlalchemy.connections.programs.forking"

pytestmark = needs_fork


_STORIES = [
    pytest.param(
        f"{_PROGRAMS}:fork_while_a_thread_waits",
        id="a thread waits for the connection that the forking one has",
    ),
    pytest.param(
        f"{_PROGRAMS}:return_in_another_thread",
        id="a connection is given back by another thread than took it",
    ),
    pytest.param(f"{_PROGRAMS}:detach", id="a connection has left its pool"),
    pytest.param(
        f"{_PROGRAMS}:connect_in_a_signal_handler",
        id="a signal handler waits for a thread that connects, at each line of the gate",
    ),
    pytest.param(f"{_PROGRAMS}:interrupt_a_connect", id="Ctrl-C comes while a connection is made"),
]


@pytest.mark.parametrize("story", _STORIES)
@pytest.mark.extended
def test_forking_does_not_block(story: str, tmp_path: Path) -> None:
    done = run_program(story, timeout_seconds=60, variables={"FOLDER": str(tmp_path)})

    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.extended
def test_a_fork_waits_for_a_connection_on_its_way_back_into_the_pool(tmp_path: Path) -> None:

    done = run_program(f"{_PROGRAMS}:fork_during_checkin", variables={"FOLDER": str(tmp_path)})

    assert done.returncode == 0
    assert "SQLite connection is in use" in done.stderr
