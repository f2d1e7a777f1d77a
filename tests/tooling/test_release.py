"""A release needs the tag of its version, and a README whose links work on PyPI."""

from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from tests.tooling.release import main, with_absolute_links

_README = Path(__file__).parents[2] / "README.md"
_PAGES_URL = "https://github.com/owner/shop/blob/v1.2.0"
_FILES_URL = "https://raw.githubusercontent.com/owner/shop/v1.2.0"


@pytest.fixture
def readme(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A copy of the README, in a current directory that holds a project of version 1.2.0."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "pyproject.toml").write_text('[project]\nversion = "1.2.0"\n')
    copy = tmp_path / "README.md"
    copy.write_bytes(_README.read_bytes())
    return copy


def test_the_prepared_readme_has_no_relative_link(readme: Path) -> None:
    main(["owner/shop", "v1.2.0"])

    # A real parser also finds the forms that are not rewritten, such as reference links.
    blocks = MarkdownIt().enable("table").parse(readme.read_text(encoding="utf-8"))
    tokens = [token for block in blocks for token in block.children or ()]
    links = [str(token.attrs["href"]) for token in tokens if token.type == "link_open"]
    images = [str(token.attrs["src"]) for token in tokens if token.type == "image"]
    assert links
    assert [url for url in links + images if not url.startswith(("https://", "#"))] == []


@pytest.mark.parametrize("tag", ["v1.2.1", "v1.2", "1.2.0", "v1.2.0.dev0"])
def test_a_tag_that_differs_from_the_version_is_rejected(readme: Path, tag: str) -> None:
    with pytest.raises(SystemExit) as stopped:
        main(["owner/shop", tag])

    assert stopped.value.code == f"expected the tag v1.2.0, as in pyproject.toml, got {tag}"
    assert readme.read_bytes() == _README.read_bytes()


def test_a_development_version_is_rejected(readme: Path) -> None:
    Path("pyproject.toml").write_text('[project]\nversion = "1.3.0.dev0"\n')

    with pytest.raises(SystemExit) as stopped:
        main(["owner/shop", "v1.3.0.dev0"])

    assert stopped.value.code == "expected a release's version in pyproject.toml, got 1.3.0.dev0"
    assert readme.read_bytes() == _README.read_bytes()


@pytest.mark.parametrize(
    ("markdown", "expected"),
    [
        ("[Jobs](docs/jobs.md#retries)", f"[Jobs]({_PAGES_URL}/docs/jobs.md#retries)"),
        ("[`shop`](examples/shop/)", f"[`shop`]({_PAGES_URL}/examples/shop/)"),
        ("![Chart](chart.svg)", f"![Chart]({_FILES_URL}/chart.svg)"),
        ("[![Chart](a.svg)](a.md)", f"[![Chart]({_FILES_URL}/a.svg)]({_PAGES_URL}/a.md)"),
    ],
)
def test_a_relative_link_points_to_the_tagged_file(markdown: str, expected: str) -> None:
    assert with_absolute_links(markdown, "owner/shop", "v1.2.0") == expected


@pytest.mark.parametrize(
    "markdown",
    [
        "[RQ](https://python-rq.org/)",
        "[Limits](#limits)",
        "`handlers[0](event)`",
        "```python\nhandlers[0](event)\n```",
    ],
)
def test_urls_anchors_and_code_are_not_rewritten(markdown: str) -> None:
    assert with_absolute_links(markdown, "owner/shop", "v1.2.0") == markdown
