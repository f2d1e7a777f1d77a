"""Regenerates docs/images/console.svg from the demo, as vectors and without a binary file.

Needs Chromium and pdftocairo (Debian: poppler-utils, and fonts-inter for the same look).
"""

import re
import subprocess
import xml.etree.ElementTree as ET

from tests.adapters.console.browser import demo
from tests.support.chromium import chromium
from tests.support.script import ROOT

_WIDTH, _HEIGHT = 1280, 1300


def main() -> None:
    with demo() as address, chromium() as browser:
        page = browser.new_page(viewport={"width": _WIDTH, "height": _HEIGHT})
        page.goto(address)
        for failure in ("td a.bad", "td a.warn"):  # the page updates by itself
            page.locator(failure).first.wait_for(timeout=60_000)
        page.reload()
        page.emulate_media(media="screen", color_scheme="light")
        # Nothing overflows, but each glyph in a clipped box would get its own clip path.
        unclip = "all => all.forEach(it => it.style.overflow = 'visible')"
        page.locator(".card, .scroll").evaluate_all(unclip)
        # This link waits above the page, so the second page's copy would show on the first.
        page.locator(".skip").evaluate("link => link.remove()")
        pdf = page.pdf(
            width=f"{_WIDTH}px", height=f"{_HEIGHT}px", print_background=True, page_ranges="1"
        )
    convert = ["pdftocairo", "-svg", "-", "-"]
    svg = subprocess.run(convert, input=pdf, capture_output=True, check=True).stdout.decode()
    assert "<image" not in svg, "the page has an effect that was rasterized"
    (ROOT / "docs/images/console.svg").write_text(_compact(svg))


def _compact(svg: str) -> str:
    """Round the coordinates, and merge the groups that repeat for each glyph."""
    svg = re.sub(r' [dxy]="[^"]*"', lambda match: re.sub(r"(\.\d\d)\d+", r"\1", match[0]), svg)
    ET.register_namespace("", "http://www.w3.org/2000/svg")
    ET.register_namespace("xlink", "http://www.w3.org/1999/xlink")
    root = ET.fromstring(svg)
    _merge_groups(root)
    return ET.tostring(root, encoding="unicode") + "\n"


def _merge_groups(parent: ET.Element) -> None:
    kept = []
    for child in parent:
        is_group = child.tag.endswith("}g")
        if is_group and kept and (kept[-1].tag, kept[-1].attrib) == (child.tag, child.attrib):
            kept[-1].extend(child)
        else:
            kept.append(child)
    parent[:] = kept
    for child in kept:
        _merge_groups(child)


if __name__ == "__main__":
    main()
