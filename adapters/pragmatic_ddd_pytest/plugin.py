"""The ``outbox_tester`` fixture. This module imports only pytest."""

import contextlib
import importlib
from collections.abc import Callable, Iterator
from typing import Any

import pytest

_MODULES = {"FailedAttempt": "durable", "OutboxTester": "tester", "assert_events": "assertions"}


@pytest.fixture
def outbox_tester() -> Iterator[Callable[..., Any]]:
    """Provide ``outbox_tester(app, connection=None)``, which returns an ``OutboxTester``.

    Until the test ends, starting the application starts no thread and contacts no broker.
    """
    with contextlib.ExitStack() as testers:

        def create(app: object, *, connection: object = None) -> object:
            tester = load("OutboxTester")(app)
            testers.callback(tester.close)
            if connection is not None:
                tester.join(connection)
            return tester

        yield create


def load(name: str) -> Any:  # noqa: ANN401
    """Import one of the package's public names."""
    if name not in _MODULES:
        raise AttributeError(f"module {__package__!r} has no attribute {name!r}")
    if name != "assert_events":
        importlib.import_module("pragmatic_ddd_app")  # its ImportError names the missing extra
    return getattr(importlib.import_module(f"{__package__}.{_MODULES[name]}"), name)
