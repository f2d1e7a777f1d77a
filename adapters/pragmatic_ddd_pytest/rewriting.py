"""Keeps pytest from rewriting the library's assertions, except in the contract suites.

pytest compiles every module of a distribution that has a plugin from source, even a module with the
marker ``PYTEST_DONT_REWRITE``. That takes seconds in each new or read-only environment.
"""

import sys
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, PathFinder


def skip_the_library() -> None:
    """Put a finder directly before pytest's import hook, if that hook has loaded this module."""
    for position, finder in enumerate(sys.meta_path):
        if finder is getattr(__spec__, "loader", None):
            sys.meta_path.insert(position, _LibraryFinder())
            return


class _LibraryFinder:
    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: object = None
    ) -> ModuleSpec | None:
        if not fullname.startswith("pragmatic_ddd") or fullname.startswith("pragmatic_ddd.testing"):
            return None
        # The marker distinguishes our packages from another project's adapter and its tests.
        package = fullname.partition(".")[0]
        is_marked = "PYTEST_DONT_REWRITE" in (sys.modules.get(package).__doc__ or "")
        return PathFinder.find_spec(fullname, path) if is_marked or package == __package__ else None
