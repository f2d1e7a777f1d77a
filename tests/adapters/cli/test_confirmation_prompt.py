"""The question that a command asks before it changes something."""

import io
import sys

import pytest

from pragmatic_ddd_cli.terminal import CommandError, confirm


def test_the_whole_prompt_goes_to_standard_error(monkeypatch, capsys):
    monkeypatch.setattr(sys, "stdin", io.StringIO("Yes\n"))

    confirm("Purge 3 messages?")

    assert capsys.readouterr() == ("", "Purge 3 messages? [y/N] \n")


@pytest.mark.parametrize("stdin", [io.StringIO(), None], ids=["empty", "closed"])
def test_a_command_without_input_is_not_confirmed(monkeypatch, stdin):
    monkeypatch.setattr(sys, "stdin", stdin)

    with pytest.raises(CommandError, match="nothing was changed"):
        confirm("Purge 3 messages?")
