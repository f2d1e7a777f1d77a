"""A hand-wired relay reports that the logging configuration has disabled its loggers."""

import pytest

from tests.support.script import run_program


@pytest.mark.extended
def test_a_relay_reports_disabled_loggers_once():
    done = run_program(
        "tests.unit.application.outbox.relay.programs.disabled_loggers:relay_after_dict_config"
    )

    assert done.returncode == 0, done.stderr
    before, after = done.stderr.split("disabling\n")
    assert before == ""
    assert after.count("disable_existing_loggers=False") == 1
