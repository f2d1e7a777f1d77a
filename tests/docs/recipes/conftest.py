import importlib.util
import sys

import pytest

from tests.support.page import program
from tests.support.script import ROOT


@pytest.fixture
def save_guide(tmp_path, monkeypatch):
    """Save the program of a guide or its section as ``shop.py`` in an empty working directory."""
    monkeypatch.chdir(tmp_path)

    def save(name, section=None):
        page = ROOT / "docs" / "how-to" / f"{name}.md"
        if section is not None:
            _, rest = page.read_text(encoding="utf-8").split(f"\n## {section}\n")
            page = tmp_path / "section.md"
            page.write_text(rest.partition("\n## ")[0], encoding="utf-8")
        file = tmp_path / "shop.py"
        file.write_text(program(page), encoding="utf-8")
        return file

    return save


@pytest.fixture
def import_guide(save_guide, monkeypatch):
    """Run the program of a guide, and return it as a module."""

    def run(name, section=None):
        spec = importlib.util.spec_from_file_location("shop", save_guide(name, section))
        assert spec is not None
        assert spec.loader is not None
        module = importlib.util.module_from_spec(spec)
        monkeypatch.setitem(sys.modules, "shop", module)  # type hints are looked up in it
        spec.loader.exec_module(module)
        return module

    return run
