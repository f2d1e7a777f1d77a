"""The arguments of ``RelayApplication``."""

import pytest

from pragmatic_ddd.application.outbox import OutboxRelay, RelayApplication
from pragmatic_ddd.testing.faults import ScriptedPublisher
from pragmatic_ddd_local import InMemoryOutboxStore


class OnlyStart:
    def start(self) -> None: ...


class OnlyShutdown:
    def shutdown(self) -> None: ...


@pytest.mark.parametrize(
    ("lifecycle", "missing"), [(OnlyShutdown(), "start"), (OnlyStart(), "shutdown")]
)
def test_a_lifecycle_without_one_of_its_methods_is_rejected(lifecycle, missing):
    relay = OutboxRelay(store=InMemoryOutboxStore(), publisher=ScriptedPublisher())

    with pytest.raises(TypeError, match=rf"has no {missing}\(\)"):
        RelayApplication(relay=relay, lifecycles=[lifecycle])


def test_a_relay_of_the_wrong_type_is_rejected():
    with pytest.raises(TypeError, match="relay"):
        RelayApplication(relay="relay")
