"""The architecture page lists the folders of each package in the order of their imports."""

import re

import pytest

from tests.support.script import ROOT

PAGE = ROOT / "docs" / "architecture.md"


def listed_folders(package):
    section = PAGE.read_text().partition(f"### `{package}`")[2].partition("\n#")[0]
    rows = [line.split("|") for line in section.splitlines() if line.startswith("|")]
    before_descriptions = "".join(row[-3] for row in rows)
    return re.findall(r"`(\w+)/`", before_descriptions)


@pytest.mark.parametrize(
    "package", ["pragmatic_ddd_app", "pragmatic_ddd_sqlalchemy", "pragmatic_ddd_sqlalchemy.session"]
)
def test_each_folder_is_listed_above_those_that_it_imports(package):
    root = ROOT / "adapters" / package.replace(".", "/")
    layers = listed_folders(package)

    assert sorted(layers) == sorted(path.parent.name for path in root.glob("*/__init__.py"))
    for position, folder in enumerate(layers):
        source = "\n".join(path.read_text() for path in (root / folder).rglob("*.py"))
        imported = set(re.findall(rf"(?m)^\s*from {package}\.(\w+)", source))
        assert not imported.intersection(layers[:position]), folder
