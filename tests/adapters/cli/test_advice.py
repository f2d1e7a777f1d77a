"""The command line names its own options where an error names Python arguments."""

import socket

import pytest

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.runtime.health_server import health_server
from pragmatic_ddd_cli.advice import with_command_line_fix
from tests.adapters.cli.test_commands import cli, module, pytestmark, store

__all__ = ["cli", "module", "pytestmark", "store"]


def test_the_fix_is_replaced_whatever_its_wording():
    error = ConfigurationError(["two groups: choose one with group="])
    error.with_fix("choose one with group=", command_line="pass --group")

    assert with_command_line_fix(str(error), error) == "two groups: pass --group"


def test_the_fix_of_a_quoted_cause_is_replaced():
    cause = ConfigurationError(["two groups: pass group="])
    cause.with_fix("pass group=", command_line="pass --group")
    error = ConfigurationError([f"--app shop:app: {cause}"])
    error.__cause__ = cause

    assert with_command_line_fix(str(error), error) == "--app shop:app: two groups: pass --group"


def test_text_that_only_looks_like_a_fix_is_kept(cli, store):
    cli("show", "pass allow_repeats=True").assert_error(1, "pass allow_repeats=True")


def test_a_fix_that_has_no_option_is_left_out(cli):
    result = cli("dead-letters list --group shop --broker nope://queue")

    assert result.err.rstrip().endswith("got nope://")


def test_a_busy_health_port_names_the_options():
    with socket.create_server(("127.0.0.1", 0)) as taken:
        serving = health_server("127.0.0.1", taken.getsockname()[1], print)
        with pytest.raises(ConfigurationError) as raised, serving:
            pass

    text = with_command_line_fix(str(raised.value), raised.value)
    assert text.endswith("): change --health-host or --health-port")
