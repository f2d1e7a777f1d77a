"""Running under gevent, and the settings that affect the whole process."""

import pytest

from tests.support.script import run_program

_PROGRAMS = "tests.adapters.rocketmq.programs.runtime"

pytestmark = pytest.mark.service("rocketmq")


@pytest.mark.parametrize("sender", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_it_publishes_and_consumes_under_gevent(topic, sender):

    done = run_program(
        "tests.adapters.rocketmq.programs.under_gevent:publish_and_consume",
        topic,
        sender,
        timeout_seconds=120,
    )

    assert (done.returncode, done.stdout) == (0, "50\n"), done.stderr


def test_a_log_folder_that_the_library_does_not_use_is_reported(tmp_path):

    done = run_program(f"{_PROGRAMS}:use_two_log_folders", tmp_path, timeout_seconds=120)

    assert f"no log file in {tmp_path / 'second'}" in done.stderr
    assert (str(tmp_path / "first") in done.stderr) != any((tmp_path / "first").iterdir())


@pytest.mark.parametrize("sender", ["builtin", pytest.param("native", marks=pytest.mark.slow)])
def test_the_shutdown_timeout_applies_when_the_process_exits(topic, sender):

    done = run_program(f"{_PROGRAMS}:exit_during_a_handler", topic, sender, timeout_seconds=120)

    assert "a handler is still running" in done.stderr
