"""A Chinese page of the manual has the same code and links as its English original."""

import re
from pathlib import Path

import pytest

_DOCS = Path(__file__).parent.parent.parent / "docs"
_SUFFIX = ".zh-CN.md"

pytestmark = pytest.mark.parametrize(
    "chinese", sorted(_DOCS.glob(f"**/*{_SUFFIX}")), ids=lambda page: page.name
)


def test_a_translation_has_the_same_code(chinese: Path) -> None:
    code = r"(?ms)^```.*?^```$"

    assert _find(code, chinese) == _find(code, _original(chinese))


def test_a_translation_and_its_original_link_to_each_other_and_to_the_same_pages(
    chinese: Path,
) -> None:
    english = _original(chinese)

    chinese_links, english_links = (_find(r"\]\((\S+?)\)", page) for page in (chinese, english))

    assert (chinese_links[0], english_links[0]) == (english.name, chinese.name)
    assert chinese_links[1:] == english_links[1:]


def _original(chinese: Path) -> Path:
    return chinese.with_name(chinese.name.replace(_SUFFIX, ".md"))


def _find(pattern: str, page: Path) -> list[str]:
    return re.findall(pattern, page.read_text(encoding="utf-8"))
