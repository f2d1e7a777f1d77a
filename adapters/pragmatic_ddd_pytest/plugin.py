"""The ``outbox_tester`` fixture. This module imports only pytest."""

import contextlib
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

import pytest

from pragmatic_ddd_pytest.lazy_imports import load

_STARTED_AT = "_pragmatic_ddd_started_at"  # an attribute of the item: pytest 6 has no stash


class _Testers:
    """Creates the testers of one test.

    Attributes:
        test_started_at: The value of ``time.perf_counter()`` before the test's first own fixture.
        cleanups: Restores their applications, without restarting those that were paused.
        restarts: Restarts them.
    """

    def __init__(self) -> None:
        self.test_started_at = time.perf_counter()
        self.cleanups = contextlib.ExitStack()
        self.restarts = contextlib.ExitStack()
        self._by_app: dict[int, Any] = {}

    def __call__(
        self,
        app: object,
        *,
        engine: object = None,
        connection: object = None,
        check_stored: object = False,
    ) -> object:
        earlier = self._by_app.get(id(app))
        if earlier is not None and earlier._is_active:  # noqa: SLF001
            raise RuntimeError("this application already has a tester: call outbox_tester once")
        tester = load("OutboxTester")(
            app, engine=engine, connection=connection, check_stored=check_stored
        )
        self._by_app[id(app)] = tester
        self.cleanups.callback(tester._cleanup.close)  # noqa: SLF001
        self.restarts.callback(tester.close)
        tester._early_rows.note_since(self.test_started_at)  # noqa: SLF001
        return tester

    def report_stored_values(self) -> None:
        """Raise ``AssertionError`` if ``check_stored`` has found a difference."""
        __tracebackhide__ = True
        for tester in self._by_app.values():
            tester._stored_values.report()  # noqa: SLF001


@pytest.fixture
def outbox_tester() -> Iterator[Callable[..., Any]]:
    """Provide a function with the arguments of ``OutboxTester``, which returns one.

    Until the test ends, the application runs no thread and contacts no broker.
    """
    testers = _Testers()
    with testers.restarts, testers.cleanups:
        yield testers


@pytest.hookimpl(hookwrapper=True)
def pytest_fixture_setup(request: pytest.FixtureRequest) -> Generator[None, Any]:
    """Note when a test's own fixtures begin. Shared fixtures cannot depend on its tester."""
    if request.scope == "function":
        vars(request.node).setdefault(_STARTED_AT, time.perf_counter())
    outcome = yield
    # Not isinstance, which would evaluate another fixture's lazy proxy.
    if outcome.excinfo is None and type(testers := outcome.get_result()) is _Testers:
        testers.test_started_at = getattr(request.node, _STARTED_AT, testers.test_started_at)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, Any]:
    """Report what ``check_stored`` has found as the test's failure, not as a teardown error."""
    __tracebackhide__ = True
    outcome = yield
    testers = (getattr(item, "funcargs", None) or {}).get("outbox_tester")
    if outcome.excinfo is None and isinstance(testers, _Testers):
        try:
            testers.report_stored_values()
        except AssertionError as error:
            outcome.force_exception(error)


@pytest.hookimpl(hookwrapper=True)  # not wrapper=, because every version of pytest loads the plugin
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, Any]:
    """Restart paused applications after all fixtures, because one may hold a database lock."""
    vars(item).pop(_STARTED_AT, None)  # a plugin may run the test again
    testers = (getattr(item, "funcargs", None) or {}).get("outbox_tester")
    restarts = testers.restarts.pop_all() if isinstance(testers, _Testers) else None
    outcome = yield
    if restarts is not None:
        try:
            restarts.close()
        except Exception as error:  # noqa: BLE001  # pytest reports it as the teardown's error
            outcome.force_exception(error)
