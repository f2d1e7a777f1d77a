"""Shared pytest hooks: the markers that select tests, and process setup."""

import contextlib
import functools
import gc
import importlib.metadata
import logging
import os
import re
import signal
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tests.support import servers
from tests.support.late_calls import join_late_calls
from tests.tooling import extended
from tests.tooling.quick import quick_tests
from tests.tooling.redundant_variants import is_covered_on_mariadb, is_redundant
from tests.tooling.scratch import temporary_files_in_memory

_ROOT = Path(__file__).parent.parent
_BUILD = _ROOT / "build"
_GRPC_TESTS = Path(__file__).parent / "adapters" / "rocketmq_grpc"
_EXTENDED_FOLDERS = {_ROOT / folder for folder in extended.FOLDERS}
_HAS_GRPC_CLIENT = any(importlib.metadata.distributions(name="rocketmq-python-client"))
_LATE_CALL_SECONDS = 10
# Rich, Typer, argparse and Python's tracebacks choose their colours and widths by these.
_TERMINAL_VARIABLES = (
    "COLORTERM",
    "COLUMNS",
    "FORCE_COLOR",
    "GITHUB_ACTIONS",
    "LINES",
    "NO_COLOR",
    "PY_COLORS",
    "PYTHON_COLORS",
    "TERM",
    "TERMINAL_WIDTH",
    "TTY_COMPATIBLE",
    "TTY_INTERACTIVE",
)

pytest.register_assert_rewrite("pragmatic_ddd.testing", "tests.broker_suites.foreign_topics")

# By default, Hypothesis fails a test if one example takes 200 ms, as it may on a loaded machine.
settings.register_profile("untimed", deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("untimed")


def _is_not_from_cancelled_connect(record: logging.LogRecord) -> bool:
    """asyncpg abandons a failed future if a connect is cancelled just as its socket opens.

    asyncio logs that when the future is freed, which can be in any later test.
    """
    error = record.exc_info[1] if record.exc_info else None
    is_abandoned = record.getMessage().startswith("Future exception was never retrieved")
    return not (is_abandoned and str(error) == "unexpected connection_lost() call")


logging.getLogger("asyncio").addFilter(_is_not_from_cancelled_connect)


def pytest_configure(config: pytest.Config) -> None:
    """Register markers, restore the SIGINT handler and give subprocesses a bytecode cache.

    A shell starts background jobs with SIGINT ignored, but some tests send it. If writing bytecode
    is disabled, subprocesses share a temporary cache that is removed after the run.
    """
    config.addinivalue_line("markers", "needs_server: added to a test whose service is a server")
    config.addinivalue_line("markers", "quick: added to the tests that `make test` runs")
    if _is_quick_run(config):
        scratch = contextlib.ExitStack()
        scratch.enter_context(temporary_files_in_memory())
        config.add_cleanup(scratch.close)
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if os.environ.pop("PYTHONDONTWRITEBYTECODE", None):
        _BUILD.mkdir(exist_ok=True)
        compiled = tempfile.TemporaryDirectory(prefix="pycache-", dir=_BUILD)
        os.environ["PYTHONPYCACHEPREFIX"] = compiled.name
        config.add_cleanup(compiled.cleanup)


def _is_quick_run(config: pytest.Config) -> bool:
    return config.getoption("markexpr") == "quick"


def pytest_sessionstart() -> None:
    """Hide the terminal's variables from the tests, after pytest has chosen its own colours."""
    for name in _TERMINAL_VARIABLES:
        os.environ.pop(name, None)


def pytest_report_header() -> str | None:
    return None if _HAS_GRPC_CLIENT else f"{_GRPC_TESTS.name}: runs only in .venv-grpc"


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Ignore the extended folders in a quick run, and the gRPC tests without their client."""
    if collection_path in _EXTENDED_FOLDERS and _is_quick_run(config):
        return True
    return True if collection_path == _GRPC_TESTS and not _HAS_GRPC_CLIENT else None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Let ``-k needs_kafka`` and ``-m needs_server`` select tests, and add ``extended``."""
    services = [service for mark in item.iter_markers("service") for service in mark.args]
    item.extra_keyword_matches.update(f"needs_{service}" for service in services)
    if any(servers.is_server(service) for service in services):
        item.add_marker("needs_server")
    if extended.is_implicitly_extended(item):
        item.add_marker(pytest.mark.extended)


@pytest.hookimpl(tryfirst=True)  # before -m deselects anything
def pytest_collection_modifyitems(items: list[pytest.Function]) -> None:
    """Mark the ``quick`` tests and the redundant, ``slow`` ones. Reject a cited slow test."""
    for item in items:
        if is_redundant(item.nodeid):
            _defer_unless_cited(item)
    # The listed variants are marked first, so that no test loses both database servers.
    node_ids_in_ci = {item.nodeid for item in items if not item.get_closest_marker("slow")}
    for item in items:
        if is_covered_on_mariadb(item.nodeid, node_ids_in_ci):
            _defer_unless_cited(item)
    for item in quick_tests(items):
        item.add_marker("quick")
    slow = {_citation(item) for item in items if item.get_closest_marker("slow")}
    if slow and (cited := slow & _cited_tests()):
        raise pytest.UsageError(
            "tests cited in the documentation or guards.toml must run in CI; "
            f"remove the slow marker from: {', '.join(sorted(cited))}"
        )


def _defer_unless_cited(item: pytest.Function) -> None:
    if _citation(item) not in _cited_tests():
        item.add_marker(pytest.mark.slow)


def _citation(item: pytest.Function) -> str:
    """Return the name of a test. A contract test has many bindings, so include its class."""
    if item.cls and item.function.__module__.startswith("pragmatic_ddd.testing"):
        return f"{item.cls.__name__}::{item.originalname}"
    return item.originalname


@functools.cache
def _cited_tests() -> set[str]:
    """Return the tests that the documentation or a guard cites, with and without their class."""
    patterns = ("*.md", "docs/**/*.md", "examples/**/*.md", "tests/**/*.md", "tests/**/guards.toml")
    texts = (path.read_text("utf-8") for pattern in patterns for path in _ROOT.glob(pattern))
    found = re.findall(r"(Test\w+)?(?:::|`)(test_\w+)", "\n".join(texts))
    return {spelling for binding, name in found for spelling in (name, f"{binding}::{name}")}


@pytest.hookimpl(tryfirst=True)
def pytest_collection() -> None:
    """Suspend the garbage collector, which would take a fifth of the collection time."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Freeze the collected objects, so that ``gc.collect()`` in a test is fast."""
    _start_hypothesis()
    gc.freeze()
    gc.enable()


def _start_hypothesis() -> None:
    """Initialize Hypothesis, which warns if it first runs after ``gc.freeze()``."""

    @settings(database=None, deadline=None, suppress_health_check=list(HealthCheck))
    @given(st.none())
    def nothing(_: None) -> None: ...

    nothing()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item):
    with extended.require_marker_for_interpreters(item):
        return (yield)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Skip a test whose service is unavailable, or fail it if the service is required."""
    for mark in item.iter_markers("service"):
        for service in mark.args:
            if not servers.answers(service):
                _skip_or_fail(service)


@pytest.hookimpl(tryfirst=True)  # before the fixtures dispose of their engines
def pytest_runtest_teardown(item: pytest.Item) -> None:
    """Let the calls end that the test has released. The fixture ``wake`` releases its own later."""
    if "wake" not in getattr(item, "fixturenames", ()):
        join_late_calls(_LATE_CALL_SECONDS)


def _skip_or_fail(service: str) -> None:
    target = "setup" if service.endswith("-python") else "services"
    reason = f"needs {service}; run `make {target}`"
    if servers.is_required(service):
        pytest.fail(reason, pytrace=False)
    pytest.skip(reason)


@pytest.fixture(autouse=True)
def _dismiss_unstored_events():
    """The garbage collector must not report the events of an earlier test in this test's log."""
    if unstored := sys.modules.get("pragmatic_ddd_sqlalchemy.session.lost_events.unstored"):
        unstored.dismiss_all()


@pytest.fixture(autouse=True)
def _restore_signal_handlers():
    """A command that runs in this process installs handlers for the rest of the process's life."""
    handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)}
    yield
    for number, handler in handlers.items():
        if handler is not None and signal.getsignal(number) is not handler:
            signal.signal(number, handler)
