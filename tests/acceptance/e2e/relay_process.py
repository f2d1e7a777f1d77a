"""The relay configuration passed to ``python -m pragmatic_ddd_relay``."""

import json

import attrs

from pragmatic_ddd_relay import RelayApplication
from tests.acceptance.e2e.part import Part
from tests.acceptance.e2e.wiring import Wiring


@attrs.frozen
class CountsWritten:
    """Writes the relay's metrics to a file when the process exits."""

    part: Part
    wiring: Wiring

    def start(self) -> None: ...

    def shutdown(self) -> None:
        self.part.counts("relay").write_text(json.dumps(self.wiring.counts()))


def application() -> RelayApplication:
    part = Part.of_this_process()
    wiring = Wiring.of(part)
    return RelayApplication(
        relay=wiring.relay(), lifecycles=(wiring.events, CountsWritten(part, wiring))
    )
