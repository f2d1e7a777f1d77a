"""The options that the plugin adds to pytest's configuration."""

import functools

import pytest

# For each option, the flag that it sets in ``pragmatic_ddd._test_run``, and its help text.
_OPTIONS = {
    "pragmatic_ddd_no_roles": (
        "takes_no_roles",
        "an application that starts outside a tester sends no event and runs no handler",
    ),
    "pragmatic_ddd_allow_no_outbox": (
        "allows_no_outbox",
        "a commit to a database without an outbox table may drop events and skip invariants",
    ),
}


def pytest_addoption(parser: pytest.Parser) -> None:
    """Declare the options."""
    for name, (_, description) in _OPTIONS.items():
        parser.addini(name, description, type="bool", default=False)


def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Apply them early, because importing a ``conftest.py`` may start the application."""
    _apply(early_config)


def pytest_configure(config: pytest.Config) -> None:
    """Apply them if a ``conftest.py`` loads the plugin, which is too late for the hook above."""
    _apply(config)


def _apply(config: pytest.Config) -> None:
    for name, (flag, _) in _OPTIONS.items():
        if config.getini(name):
            from pragmatic_ddd import _test_run  # other suites must not load the library

            restore = functools.partial(setattr, _test_run, flag, getattr(_test_run, flag))
            config.add_cleanup(restore)
            setattr(_test_run, flag, True)
