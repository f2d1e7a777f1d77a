"""The documentation refers to files that exist, and the site's search and copy button work."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from playwright.sync_api import expect

from tests.support.chromium import chromium

ROOT = Path(__file__).parents[2]
PAGES = [*sorted(ROOT.glob("*.md")), *sorted(ROOT.glob("docs/**/*.md"))]

TIMEOUT_MS = 30_000
CATALOGUES = ["reference/configuration.md", "reference/warnings.md"]
# The other pages of a small site, because the whole manual takes a minute to build.
SAMPLE_PAGES = {
    "index.md": "# Start\n\n```console\n$ pip install \\\n    shop\nInstalled shop\n$ shop\n```\n",
    "rabbitmq.md": "# RabbitMQ\n\n## Outbox poll interval\n\n## Change in place not stored\n",
    "adr/0001-use-rabbitmq.md": "# Use RabbitMQ\n",
    # The search breaks a tie by title, so each of these would precede the runbook.
    "reference/api/app.md": "# API\n\n## Stuck parcels\n\n```{py:class} shop.Parcel\n```\n",
    "limits/parcels.md": "# Limits\n\n## Stuck parcels\n\n## Parcel\n\n## Missing crates\n",
    "how-to/crates.md": "# Crates\n\nA crate can be missing, or a parcel can be stuck.\n",
    "how-to/runbook.md": "# Runbook\n\n## A parcel is stuck\n\n## A crate is missing\n",
}


def test_paths_in_the_documentation_exist():
    path = re.compile(r"`((?:pragmatic_ddd|adapters|tests|examples)/[\w./]*)`")
    named = {found for page in PAGES for found in path.findall(page.read_text())}

    assert len(named) >= 10
    assert sorted(name for name in named if not (ROOT / name).exists()) == []


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    pytest.importorskip("sphinx")
    folder = tmp_path_factory.mktemp("site")
    for subfolder in ("adr", "how-to", "limits", "reference/api"):
        (folder / subfolder).mkdir(parents=True)
    for name in CATALOGUES:
        shutil.copy(ROOT / "docs" / name, folder / name)
    for name, text in SAMPLE_PAGES.items():
        (folder / name).write_text(text)

    # Without -W, because the catalogues link to pages that this site lacks.
    done = subprocess.run(
        [sys.executable, "-m", "sphinx", "-q", "-c", ROOT / "docs", ".", "html"],
        cwd=folder,
        env=os.environ | {"QUICK": "1", "ONLINE": ""},
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr
    return folder / "html"


@pytest.fixture(scope="module")
def page():
    with chromium() as browser:
        yield browser.new_page(permissions=["clipboard-read", "clipboard-write"])


def search(page, site, query):
    """Return the addresses of the results, best first."""
    page.goto(f"{(site / 'search.html').as_uri()}?q={query}")
    expect(page.locator(".search-summary")).to_contain_text("finished", timeout=TIMEOUT_MS)
    return [link.get_attribute("href") for link in page.locator("ul.search > li > a").all()]


@pytest.mark.parametrize("catalogue", CATALOGUES)
def test_every_warning_code_and_setting_has_an_index_entry_and_an_anchor(site, catalogue):
    source = (ROOT / "docs" / catalogue).read_text()
    names = re.findall(r"^\| `([a-z]+[.-][^`]+)` \|", source, re.MULTILINE)
    html = (site / catalogue).with_suffix(".html").read_text()
    script = (site / "searchindex.js").read_text()
    entries = json.loads(script.removeprefix("Search.setIndex(").removesuffix(")"))["indexentries"]

    assert len(names) > 20  # or the pattern no longer matches the table
    for name in names:
        ((_page, anchor, is_main),) = entries[name]
        assert is_main
        assert html.count(f'id="{anchor}"') == 1


@pytest.mark.service("chromium")
@pytest.mark.parametrize(
    ("query", "address"),
    [
        ("events-discarded", "warnings.html#warning-events-discarded"),
        ("outbox.poll-interval", "configuration.html#setting-outbox-poll-interval"),
        ("OUTBOX_POLL_INTERVAL", "configuration.html#setting-outbox-poll-interval"),
    ],
)
def test_a_search_for_a_code_or_a_setting_finds_its_row_first(page, site, query, address):
    assert search(page, site, query)[0] == f"reference/{address}"


@pytest.mark.service("chromium")
def test_a_search_for_a_subject_finds_its_guide_first_and_no_design_record(page, site):
    results = search(page, site, "rabbitmq")

    assert results[0] == "rabbitmq.html"
    assert [address for address in results if address.startswith("adr/")] == []


@pytest.mark.service("chromium")
@pytest.mark.parametrize(
    ("query", "address"),
    [
        ("missing crates", "limits/parcels.html#missing-crates"),
        ("Parcel", "reference/api/app.html#shop.Parcel"),
    ],
)
def test_a_search_for_a_whole_heading_or_a_class_finds_it_first(page, site, query, address):
    assert search(page, site, query)[0] == address


@pytest.mark.service("chromium")
def test_a_search_for_a_symptom_lists_the_runbooks_section_first_and_the_api_last(page, site):
    assert search(page, site, "parcel stuck") == [
        "how-to/runbook.html#a-parcel-is-stuck",
        "limits/parcels.html#stuck-parcels",
        "how-to/crates.html",
        "reference/api/app.html#stuck-parcels",
    ]


@pytest.mark.service("chromium")
@pytest.mark.parametrize("width", [1200, 1280, 1400])
def test_a_laptop_shows_the_contents_of_a_page_beside_its_text(page, site, width):
    page.set_viewport_size({"width": width, "height": 720})

    page.goto((site / "limits/parcels.html").as_uri())

    expect(page.locator(".toc-tree")).to_be_in_viewport(ratio=0.99)
    text, contents = (page.locator(part).bounding_box() for part in ("article", ".toc-tree"))
    assert text["x"] + text["width"] <= contents["x"]


@pytest.mark.service("chromium")
def test_the_copy_button_omits_prompts_and_output(page, site):
    page.goto((site / "index.html").as_uri())

    page.locator("button.copybtn").click()

    expect(page.locator("button.copybtn.success")).to_be_attached(timeout=TIMEOUT_MS)
    assert page.evaluate("navigator.clipboard.readText()") == "pip install \\\n    shop\nshop"
