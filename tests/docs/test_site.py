"""The documentation refers to files that exist."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]


def test_paths_in_the_documentation_exist():
    path = re.compile(r"`((?:pragmatic_ddd|adapters|tests|examples)/[\w./]*)`")
    named = {found for page in PAGES for found in path.findall(page.read_text())}

    assert len(named) >= 10
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


def test_links_in_the_readme_exist():
    links = re.findall(r"\]\(([\w./-]+)[#)]", (ROOT / "README.md").read_text())

    assert links
    assert [link for link in links if not (ROOT / link).exists()] == []
