"""The hand-written reference pages match the code."""

import re
import tomllib
from pathlib import Path

import sqlalchemy as sa

from pragmatic_ddd_sqlalchemy import outbox_table

_REFERENCE = Path(__file__).parent.parent.parent / "docs" / "reference"


def test_outbox_columns_are_listed_in_order() -> None:
    page = (_REFERENCE / "stored-formats.md").read_text(encoding="utf-8")
    section = page.partition("## The outbox table")[2].partition("\n## ")[0]
    listed = re.findall(r"^\| `([^`]+)`[^|\n]*\|[^|\n]*\|$", section, re.MULTILINE)

    assert listed == outbox_table(sa.MetaData()).columns.keys()


def test_only_the_pages_about_releases_name_a_release() -> None:
    """A code block may show the current version, as in a log line or a wheel's name."""
    docs = _REFERENCE.parent
    project = tomllib.loads((docs.parent / "pyproject.toml").read_text(encoding="utf-8"))
    current = re.split(r"\.dev|rc", project["project"]["version"])[0]
    changelog = (docs.parent / "CHANGELOG.md").read_text(encoding="utf-8")
    # A development release has a row of a table instead of a heading.
    released = re.findall(r"^(?:##|\|) (\d+\.\d+\.\d+)", changelog, re.MULTILINE)
    exempt = ("adr/", "reference/benchmarks.md")

    mentions = []
    for page in sorted(docs.rglob("*.md")):
        name = page.relative_to(docs).as_posix()
        if name.startswith(exempt):
            continue
        for index, text in enumerate(page.read_text(encoding="utf-8").split("```")):
            is_code = index % 2 == 1
            rejected = {*released} - {current} if is_code else {*released, current}
            numbers = re.findall(r"\d+(?:\.\d+)+", text)
            mentions += [f"{name}: {number}" for number in numbers if number in rejected]

    assert released
    assert mentions == [], "move remarks on releases to UPGRADING.md"
