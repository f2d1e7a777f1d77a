"""A headless Chromium that makes no requests of its own."""

import contextlib

from playwright.sync_api import sync_playwright

from tests.support import servers

_FLAGS = [
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-gpu",
    "--disable-quic",
    "--disable-sync",
    "--no-first-run",
]


@contextlib.contextmanager
def chromium():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=servers.chromium(), args=_FLAGS)
        with contextlib.closing(browser):
            yield browser
