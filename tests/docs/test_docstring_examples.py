"""The interactive examples in docstrings run and print what they show."""

import doctest
import importlib

import pytest

from tests.support.script import ROOT

_MODULES = sorted(
    ".".join(file.relative_to(folder).with_suffix("").parts).removesuffix(".__init__")
    for folder in (ROOT, ROOT / "adapters")
    for file in folder.glob("pragmatic_ddd*/**/*.py")
    if ">>> " in file.read_text(encoding="utf-8")
)


@pytest.mark.parametrize("module", _MODULES)
def test_docstring_examples_print_what_they_show(module: str) -> None:
    result = doctest.testmod(importlib.import_module(module), verbose=False)

    assert result.attempted > 0
    assert result.failed == 0
