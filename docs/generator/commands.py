"""Describes the commands, from their help texts.

``typer utils docs`` would repeat the shared options under every command, and has no short anchors.
"""

from collections.abc import Iterator
from typing import Any

import attrs
import typer

from docs.generator.markdown import code_list, inline, table
from pragmatic_ddd_cli.commands import _cli

# Typer takes this class from click or from a private copy, depending on its version.
type _ClickCommand = Any

_ROOT: _ClickCommand = typer.main.get_command(_cli)
_SHARED_OPTIONS = {
    "common options": (
        "--app",
        "--database",
        "--table",
        "--subscriber",
        "--group",
        "--json",
        "--dry-run",
        "--yes",
    ),
    "filters": ("--type", "--aggregate-type", "--aggregate", "--error", "--since", "--until"),
}
_HEADER = ("Option", "Description")


@attrs.frozen(kw_only=True)
class Command:
    """A command or a group of commands, with its texts in Markdown."""

    name: str
    summary: str
    section: str


def walk(group: _ClickCommand = _ROOT, parents: tuple[str, ...] = ()) -> Iterator[Command]:
    """Yield the commands in alphabetical order, each group before its members."""
    for word, command in sorted(group.commands.items()):
        words = (*parents, word)
        name = " ".join(words)
        level = "#" * (len(words) + 1)
        is_group = hasattr(command, "commands")
        summary, *paragraphs = map(inline, command.help.split("\n\n"))
        blocks = [f"{level} {name}", summary]
        if not is_group:
            blocks += [_usage(name, command), *_options(command)]
        # In a help text, a paragraph without final punctuation is a heading.
        blocks += [f"{level}# {text}" if text[-1].isalpha() else text for text in paragraphs]
        yield Command(name=name, summary=summary, section="\n\n".join(blocks))
        if is_group:
            yield from walk(command, words)


def shared_options(title: str) -> str:
    """Return the table of a set of options that the commands' sections only name."""
    return table(_HEADER, _shared_rows(title).values())


def _shared_rows(title: str) -> dict[str, tuple[str, str]]:
    rows = _option_rows(_ROOT.commands["replay"])  # it takes all of them
    return {flag: rows[flag] for flag in _SHARED_OPTIONS[title]}


def _usage(name: str, command: _ClickCommand) -> str:
    arguments = [
        parameter.metavar or parameter.name.upper()
        for parameter in command.params
        if parameter.param_type_name == "argument"
    ]
    line = " ".join(["pragmatic-ddd", name, *arguments, "[OPTIONS]"])
    return f"```console\n$ {line}\n```"


def _options(command: _ClickCommand) -> Iterator[str]:
    rows = _option_rows(command)
    references = []
    for title in _SHARED_OPTIONS:
        flags = [flag for flag, row in _shared_rows(title).items() if rows.get(flag) == row]
        if flags:
            references.append((code_list(flags), f"See the [{title}](#{title.replace(' ', '-')})."))
        for flag in flags:
            del rows[flag]
    if rows or references:
        yield table(_HEADER, [*rows.values(), *references])


def _option_rows(command: _ClickCommand) -> dict[str, tuple[str, str]]:
    rows = {}
    for option in command.params:
        if option.param_type_name == "option" and not option.hidden:
            spelling, text = option.get_help_record(typer.Context(command))
            rows[option.opts[0]] = (f"`{spelling}`", text)
    return rows
