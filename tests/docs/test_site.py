"""The documentation covers the public API and refers to files that exist."""

import importlib
import pkgutil
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]


def test_the_api_reference_includes_every_public_package():
    pages = "".join(page.read_text() for page in ROOT.glob("docs/reference/api/*.md"))
    documented = {
        id(getattr(module, name))
        for module in map(importlib.import_module, re.findall(r"automodule:: (\S+)", pages))
        for name in getattr(module, "__all__", ())
    }
    inits = [*ROOT.glob("pragmatic_ddd/**/__init__.py"), *ROOT.glob("adapters/*/__init__.py")]
    packages = [
        importlib.import_module(
            ".".join(init.parent.relative_to(ROOT).parts).removeprefix("adapters.")
        )
        for init in inits
    ]

    assert [
        f"{package.__name__}.{name}"
        for package in packages
        for name in getattr(package, "__all__", ())
        if id(getattr(package, name)) not in documented
    ] == []


def test_the_api_reference_opens_with_the_exports_of_the_app_package():
    package = importlib.import_module("pragmatic_ddd_app")
    page = (ROOT / "docs/reference/api/index.md").read_text()

    listed = {
        target.rpartition(".")[2]: pkgutil.resolve_name(target)
        for target in re.findall(r"\{py:obj\}`~([\w.]+)`", page)
    }

    assert listed == {name: getattr(package, name) for name in package.__all__}


def test_paths_in_the_documentation_exist():
    path = re.compile(r"`((?:pragmatic_ddd|adapters|tests|examples)/[\w./]*)`")
    named = {found for page in PAGES for found in path.findall(page.read_text())}

    assert len(named) >= 10
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


def test_links_in_the_readme_exist():
    links = re.findall(r"\]\(([\w./-]+)[#)]", (ROOT / "README.md").read_text())

    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []
