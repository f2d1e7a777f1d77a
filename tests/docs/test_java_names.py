"""Every Python name in the table of renamed Java classes can be imported."""

import pkgutil
import re
from pathlib import Path

_PAGE = Path(__file__).parents[2] / "docs" / "reference" / "from-java.md"


def test_python_equivalents_can_be_imported() -> None:
    section = _PAGE.read_text(encoding="utf-8").partition("## Renamed")[2].partition("\n## ")[0]
    _header, _rule, *rows = section.strip().splitlines()

    assert rows
    for row in rows:
        _java, python, module = row.strip("|").split("|")
        names = re.findall(r"`([^`]+)`", python)
        assert names, row
        for name in names:
            pkgutil.resolve_name(f"{module.strip(' `')}:{name}")
