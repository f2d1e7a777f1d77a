"""Which optional pages the menu offers."""

from collections.abc import Callable, Mapping

from pragmatic_ddd_console.permissions import if_permitted


class Menu:
    """Hides the pages that the application does not use. They can still be opened.

    Args:
        checks: For each optional path, a function that returns a true value if the page is in
            use. It may read the database. A page that has been in use stays in the menu, so only
            the checks that find nothing are repeated, and those are cheap.
    """

    def __init__(self, checks: Mapping[str, Callable[[], object]]) -> None:
        self._checks = checks
        self._used: set[str] = set()
        self._is_checked = False

    def offers(self, path: str) -> bool:
        """Return whether to list a page. Nothing is hidden before the first ``refresh``."""
        return path in self._used or path not in self._checks or not self._is_checked

    def refresh(self) -> None:
        """Check the pages that have not been in use so far."""
        for path, check in self._checks.items():
            if path in self._used:
                continue
            if if_permitted(check):
                self._used.add(path)
        self._is_checked = True
