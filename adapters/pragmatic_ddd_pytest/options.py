"""The option ``pragmatic_ddd_no_roles``, which keeps a suite from running real jobs."""

import functools

import pytest

_NO_ROLES = "pragmatic_ddd_no_roles"


def pytest_addoption(parser: "pytest.Parser") -> None:
    """Declare the option."""
    parser.addini(
        _NO_ROLES,
        "an application that starts outside a tester sends no event and runs no handler",
        type="bool",
        default=False,
    )


def pytest_load_initial_conftests(early_config: "pytest.Config") -> None:
    """Apply it early, because importing a ``conftest.py`` may start the application."""
    _apply(early_config)


def pytest_configure(config: "pytest.Config") -> None:
    """Apply it if a ``conftest.py`` has loaded the plugin, which is too late for the hook above."""
    _apply(config)


def _apply(config: "pytest.Config") -> None:
    if not config.getini(_NO_ROLES):
        return
    from pragmatic_ddd import _test_run  # other suites must not load the library

    restore = functools.partial(setattr, _test_run, "takes_no_roles", _test_run.takes_no_roles)
    config.add_cleanup(restore)
    _test_run.takes_no_roles = True
