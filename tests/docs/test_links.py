"""Links to the documentation resolve, both in its own pages and in the library's source.

Sphinx checks the pages that it builds, but not the READMEs, and only when the site is built.
"""

import functools
import re
from collections import Counter
from pathlib import Path

import pytest

from tests.support.script import ROOT

_DOCS = ROOT / "docs"
_PAGES = sorted(
    page
    for pattern in ("*.md", "docs/**/*.md", "examples/**/*.md", "tests/**/README.md")
    for page in ROOT.glob(pattern)
)
_GROUP_PAGES = [
    *sorted(_DOCS.glob("topics/*.md")),
    *(_DOCS / folder / "index.md" for folder in ("limits", "reference")),
]
_SOURCE_FOLDERS = ("pragmatic_ddd", "adapters", "examples")
_SOURCE_SUFFIXES = {".html", ".json", ".py", ".toml", ".yml"}

_CODE_BLOCK = re.compile(r"^ *```.*?^ *```$", re.MULTILINE | re.DOTALL)
_LINK = re.compile(r"\]\(([^)\s]+)\)")
_MANUAL_PATH = re.compile(r"\bdocs/[\w./-]+\.md(?:#[\w-]+)?")


def _name(page: Path) -> str:
    return page.relative_to(ROOT).as_posix()


@pytest.mark.parametrize("page", _PAGES, ids=_name)
def test_relative_links_and_their_anchors_resolve(page: Path) -> None:
    broken = [link for link in _relative_links(page) if not _resolves(link, page)]

    assert broken == []


def test_the_pages_that_messages_alerts_and_docstrings_name_exist() -> None:
    sources = [
        path
        for folder in _SOURCE_FOLDERS
        for path in (ROOT / folder).rglob("*")
        if path.suffix in _SOURCE_SUFFIXES
    ]
    named = {
        (_name(source), address)
        for source in [*sources, ROOT / "pyproject.toml"]
        for address in _MANUAL_PATH.findall(source.read_text(encoding="utf-8"))
    }

    broken = [
        f"{source}: {address}"
        for source, address in sorted(named)
        if not _resolves(address, ROOT / "README.md")
    ]

    assert any("#" in address for _source, address in named)
    assert broken == []


def test_the_readmes_link_to_each_other_and_to_the_same_pages_in_their_language() -> None:
    english = _relative_links(ROOT / "README.md")
    chinese = _relative_links(ROOT / "README.zh-CN.md")

    assert (english[0], chinese[0]) == ("README.zh-CN.md", "README.md")
    assert chinese[1:] == [_translation_or_original(link) for link in english[1:]]


@pytest.mark.parametrize("page", _GROUP_PAGES, ids=_name)
def test_a_group_page_describes_the_pages_of_its_sidebar_entry(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    table = text.partition("\n| Page |")[2]
    described = re.findall(r"^\| \[.*?\]\((\S+)\.md\) \|", table, re.MULTILINE)
    in_sidebar = text.partition(":hidden:")[2].partition("```")[0].split()

    assert described
    assert described == in_sidebar


def _translation_or_original(link: str) -> str:
    translation = link.replace(".md", ".zh-CN.md")
    return translation if (ROOT / translation).exists() else link


def _relative_links(page: Path) -> list[str]:
    links = _LINK.findall(_prose(page))
    return [link for link in links if "://" not in link and not link.startswith("mailto:")]


def _resolves(link: str, page: Path) -> bool:
    path, _, anchor = link.partition("#")
    target = (page.parent / path).resolve() if path else page
    return target.exists() and (not anchor or anchor in _anchors(target))


@functools.cache
def _anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, which GitHub and MyST derive in the same way."""
    if include := re.search(r"\{include\} (\S+)", page.read_text(encoding="utf-8")):
        return _anchors((page.parent / include[1]).resolve())
    deepest_level = 3 if page.is_relative_to(_DOCS) else 6  # see myst_heading_anchors
    titles = re.findall(rf"^#{{1,{deepest_level}}} (.+)", _prose(page), re.MULTILINE)
    counts = Counter(re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-") for title in titles)
    repeated = {f"{slug}-{number}" for slug, count in counts.items() for number in range(1, count)}
    return {*counts, *repeated}


def _prose(page: Path) -> str:
    return _CODE_BLOCK.sub("", page.read_text(encoding="utf-8"))
