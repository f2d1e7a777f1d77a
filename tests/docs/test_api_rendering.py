"""Sphinx renders readable signatures and links with the project's configuration."""

import html
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

_DOCS = Path(__file__).parents[2] / "docs"
_SOURCE = '''
import time
from collections.abc import Callable
from typing import Protocol

import attrs


class IStore(Protocol):
    """Stores events."""


class Clock:
    """Returns the time."""


def _ignore() -> None: ...


@attrs.define
class Relay:
    """Uses a ``Clock``, but not ``Unknown``."""

    clock: Clock = attrs.Factory(Clock)
    started: float = attrs.Factory(time.monotonic)
    errors: tuple[type[Exception], ...] = (OSError,)
    size: int = 200

    def run(self, *, headers: Callable[[], object] = dict, done=_ignore, lock=object()) -> None:
        """Runs it."""
'''


@pytest.fixture(scope="module")
def page(tmp_path_factory: pytest.TempPathFactory) -> str:
    pytest.importorskip("sphinx")
    folder = tmp_path_factory.mktemp("docs")
    (folder / "sample.py").write_text(_SOURCE)
    (folder / "index.rst").write_text("API\n===\n\n.. automodule:: sample\n   :members:\n")

    done = subprocess.run(
        [sys.executable, "-m", "sphinx", "-W", "-q", "-c", _DOCS, ".", "html"],
        cwd=folder,
        env=os.environ | {"QUICK": "", "ONLINE": ""},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    return (folder / "html/index.html").read_text(encoding="utf-8")


def test_defaults_are_shown_as_python_code(page: str) -> None:
    defaults = re.findall(r'<span class="default_value">(.*?)</span></em>', page)

    assert [html.unescape(re.sub("<[^>]+>", "", default)) for default in defaults] == [
        *("Clock()", "...", "(OSError,)", "200"),
        *("dict", "...", "..."),
    ]


def test_class_names_in_docstrings_are_links(page: str) -> None:
    (paragraph,) = re.findall(r"<p>Uses a .*?</p>", page)

    assert re.findall(r'href="(.*?)"', paragraph) == ["#sample.Clock"]


def test_protocols_have_no_constructor_arguments(page: str) -> None:
    assert 'id="sample.IStore"' in page
    assert "kwargs" not in page


def test_classes_link_to_their_source(page: str) -> None:
    assert 'href="_modules/sample.html#Relay"' in page
