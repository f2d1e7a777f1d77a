"""The pytest plugin for testing a service: ``assert_events`` and the ``outbox_tester`` fixture.

pytest imports this module in every run, before coverage starts and possibly without SQLAlchemy. So
``assert_events`` and the classes are imported on first use. They also work without pytest, as in a
``unittest`` suite.
"""

import importlib.util
import typing

from pragmatic_ddd_pytest import lazy_imports, rewriting

if importlib.util.find_spec("pytest") is not None:
    from pragmatic_ddd_pytest.options import (
        pytest_addoption,
        pytest_configure,
        pytest_load_initial_conftests,
    )
    from pragmatic_ddd_pytest.plugin import (
        outbox_tester,
        pytest_fixture_setup,
        pytest_runtest_call,
        pytest_runtest_teardown,
    )

    rewriting.skip_the_library()

if typing.TYPE_CHECKING:
    from pragmatic_ddd_pytest.assertions import assert_events
    from pragmatic_ddd_pytest.durable import FailedAttempt
    from pragmatic_ddd_pytest.tester import OutboxTester
else:
    __getattr__ = lazy_imports.load

__all__ = [
    "FailedAttempt",
    "OutboxTester",
    "assert_events",
    "outbox_tester",
    "pytest_addoption",
    "pytest_configure",
    "pytest_fixture_setup",
    "pytest_load_initial_conftests",
    "pytest_runtest_call",
    "pytest_runtest_teardown",
]
