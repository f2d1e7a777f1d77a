"""A target that a page names, as in `make test`, exists, and `make help` lists every target."""

import re
from pathlib import Path

import pytest

_ROOT = Path(__file__).parent.parent.parent
_PAGES = [
    _ROOT / "README.md",
    _ROOT / "CONTRIBUTING.md",
    _ROOT / "RELEASING.md",
    *sorted((_ROOT / "docs").glob("**/*.md")),
    *sorted((_ROOT / "examples").glob("**/*.md")),
    *sorted((_ROOT / "tests").glob("**/README.md")),
]
_CODE = re.compile(
    r"^```(?P<kind>\S*)[^\n]*\n(?P<block>.*?)^```$|`(?P<inline>[^`]+)`", re.MULTILINE | re.DOTALL
)
_COMMAND = re.compile(r"^(?:\$ )?(?:[A-Z_]+=\S+ )*make (?P<words>[^#\n]+)", re.MULTILINE)
_TARGET = re.compile(r"^(?P<name>[a-z][a-z0-9-]*):", re.MULTILINE)


def _targets() -> set[str]:
    return set(_TARGET.findall((_ROOT / "Makefile").read_text(encoding="utf-8")))


def _named(text: str) -> set[str]:
    """Return the targets of every `make …` in code; NAME=value is not a target."""
    code = "\n".join(
        found["inline"] or found["block"]
        for found in _CODE.finditer(text)
        if found["kind"] in (None, "console")
    )
    return {
        word
        for command in _COMMAND.finditer(code)
        for word in re.sub(r"""\S+=("[^"]*"|'[^']*'|\S*)""", "", command["words"]).split()
        if re.fullmatch(r"[a-z][\w-]*", word)
    }


@pytest.mark.parametrize("page", _PAGES, ids=lambda page: str(page.relative_to(_ROOT)))
def test_every_target_that_a_page_names_exists(page: Path) -> None:
    assert _named(page.read_text(encoding="utf-8")) - _targets() == set()


def test_every_target_has_a_help_text() -> None:
    makefile = (_ROOT / "Makefile").read_text(encoding="utf-8")
    described = re.findall(r"^([a-z0-9-]+):.*## \S", makefile, re.MULTILINE)

    assert _targets() == set(described)


def test_targets_are_found_in_inline_code_and_console_blocks() -> None:
    text = """
```python
make = "six"
```

Run `make one QUICK=1` or `make two PARTS="kill outage"`, and make sure of it.

```console
$ make three four        # and no more
$ SERVICES=required make five
```
"""
    assert _named(text) == {"one", "two", "three", "four", "five"}
