"""Runs the code on a documentation page: `python -m tests.support.page PAGE [SERVICE ...]`.

The Python blocks of a page form one program. A `text` block directly after a Python block is its
expected output, in which `...` matches anything. A block after `<!-- needs: rocketmq -->` runs only
with that service, and a block after `<!-- not run -->` never runs.

The blocks after `<!-- file: shop.py -->` form the module `shop`, as they would in a reader's file.
They cannot use the names of the page's other blocks, but later blocks can use theirs.

A page fails if its code logs a warning or an error. A page that shows a failure on purpose declares
each message with a comment such as `<!-- logs: subscriber packing ... will retry -->`.
"""

import contextlib
import io
import logging
import re
import sys
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path
from types import ModuleType

import attrs

_FENCE = re.compile(r"^```(?P<kind>\S*)[^\n]*\n(?P<body>.*?)^```$", re.MULTILINE | re.DOTALL)
_COMMENT = re.compile(r"<!-- (needs: (?P<service>[\w-]+)|not run) -->\s*$")
_FILE = re.compile(r"<!-- file: (?P<module>\S+)\.py -->\s*$")
_DECLARED_LOG = re.compile(r"<!-- logs: (.+?) -->")

UNEXPECTED_WARNING = "unexpected warning"


@attrs.frozen
class Block:
    """A block of Python.

    Attributes:
        line: The number of its first line in the page, from 1.
        source: The code.
        is_run: Whether it is run at all.
        is_hidden: Whether it is inside a comment, so that readers do not see it.
        service: What it needs to run, if anything.
        module: The module that the reader saves it as, if the page says so.
        prints: What it must print, if the page says so.
    """

    line: int
    source: str
    is_run: bool
    is_hidden: bool
    service: str | None
    module: str | None
    prints: str | None


def python_blocks(page: Path) -> list[Block]:
    """Return the Python blocks of a page, in order."""
    return list(_blocks(page.read_text(encoding="utf-8")))


def _blocks(text: str) -> Iterator[Block]:
    fences = list(_FENCE.finditer(text))
    for fence, following in zip_longest(fences, fences[1:]):
        if fence["kind"] != "python":
            continue
        comment = _COMMENT.search(text, 0, fence.start())
        file = _FILE.search(text, 0, fence.start())
        output = None
        if following is not None and following["kind"] == "text":
            between = text[fence.end() : following.start()]
            output = following["body"] if not between.strip() else None
        yield Block(
            line=text.count("\n", 0, fence.start("body")) + 1,
            source=fence["body"],
            is_run=comment is None or comment["service"] is not None,
            is_hidden=text.rfind("<!--", 0, fence.start()) > text.rfind("-->", 0, fence.start()),
            service=None if comment is None else comment["service"],
            module=None if file is None else file["module"],
            prints=output,
        )


def program(page: Path) -> str:
    """Return the blocks of a page that are run, as one program with the page's line numbers."""
    source = ""
    for block in python_blocks(page):
        if block.is_run:
            source += "\n" * (block.line - 1 - source.count("\n")) + block.source
    return source


def run(page: Path, services: frozenset[str], *, starts_programs: bool = True) -> None:
    """Run a page. Without ``starts_programs``, skip the hidden blocks that use ``subprocess``.

    Raises:
        AssertionError: A block printed something other than the documented output, or the page
            logged a warning that it does not declare.
    """
    text = page.read_text(encoding="utf-8")
    unexpected = _watch_warnings(_DECLARED_LOG.findall(text))
    page_names = _names_of("page")
    for block in python_blocks(page):
        if not starts_programs and block.is_hidden and "subprocess" in block.source:
            continue
        if block.is_run and (block.service is None or block.service in services):
            names = _names_of(block.module or "page")
            _run(block, page, names)
            page_names.update(names, __name__="page")
    if unexpected:
        raise AssertionError(f"{page} logged warnings that it does not declare: {unexpected}")


def _names_of(module: str) -> dict[str, object]:
    """Return the namespace of a module, which is registered so that type hints can be resolved."""
    return vars(sys.modules.setdefault(module, ModuleType(module)))


def _watch_warnings(declared: list[str]) -> list[str]:
    """Return a list that receives each undeclared warning that is logged from now on."""
    unexpected = []
    create_record = logging.getLogRecordFactory()

    def create_and_check(*args: object, **kwargs: object) -> logging.LogRecord:
        record = create_record(*args, **kwargs)
        # `logging.makeLogRecord` creates a record without a level.
        if (record.levelno or logging.NOTSET) >= logging.WARNING:
            message = record.getMessage()
            if not any(_fits(message, f"...{part}...") for part in declared):
                unexpected.append(message)
                # Only the output can report a warning in a forked child, or at exit.
                print(f"{UNEXPECTED_WARNING} of {record.name}: {message}", file=sys.__stderr__)
        return record

    # A handler would make `logging.basicConfig` in a page do nothing.
    logging.setLogRecordFactory(create_and_check)
    return unexpected


def _run(block: Block, page: Path, names: dict[str, object]) -> None:
    padded = "\n" * (block.line - 1) + block.source  # so that a traceback names the page's line
    printed = io.StringIO()
    with contextlib.redirect_stdout(printed) if block.prints else contextlib.nullcontext():
        exec(compile(padded, str(page), "exec", dont_inherit=True), names)
    if block.prints is not None and not _fits(printed.getvalue(), block.prints):
        raise AssertionError(
            f"{page}, line {block.line}: printed\n{printed.getvalue()}\ninstead of\n{block.prints}"
        )


def _fits(printed: str, expected: str) -> bool:
    pattern = ".*?".join(re.escape(part) for part in expected.strip().split("..."))
    return re.fullmatch(pattern, printed.strip(), re.DOTALL) is not None


if __name__ == "__main__":
    run(Path(sys.argv[1]), frozenset(sys.argv[2:]))
