import os

import pytest

from pragmatic_ddd.application.events import Lifecycle
from pragmatic_ddd.errors import InfrastructureError


def test_it_is_usable_only_between_start_and_shutdown() -> None:
    lifecycle = Lifecycle("Manager")
    assert lifecycle.obstacle() == "Manager has not been started: call start()"

    assert lifecycle.start()
    assert lifecycle.obstacle() is None

    assert lifecycle.shut_down()
    assert lifecycle.obstacle() == "Manager has been shut down"


def test_start_and_shutdown_are_idempotent() -> None:
    lifecycle = Lifecycle("Manager")

    assert [lifecycle.start(), lifecycle.start()] == [True, False]
    assert [lifecycle.shut_down(), lifecycle.shut_down()] == [True, False]


def test_shutdown_before_start_releases_nothing_and_prevents_a_start() -> None:
    lifecycle = Lifecycle("Manager")

    assert not lifecycle.shut_down()
    with pytest.raises(InfrastructureError, match="Manager cannot start: it has been shut down"):
        lifecycle.start()


def test_a_forked_child_cannot_use_or_shut_down_the_parents_lifecycle(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    lifecycle = Lifecycle("Manager")
    lifecycle.start()
    monkeypatch.setattr(os, "getpid", lambda: 1)

    assert "forked" in str(lifecycle.obstacle())
    assert not lifecycle.shut_down()
