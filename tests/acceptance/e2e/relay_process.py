"""The relay process, wired by hand."""

import json
import logging
import sys

import attrs

from pragmatic_ddd.application.outbox import RelayApplication, RelayService
from tests.acceptance.e2e.native_sends import record_native_sends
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


def main() -> int:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    part = Part.of_this_process()
    record_native_sends(part.native_sends_log)
    wiring = Wiring.of(part)
    application = RelayApplication(
        relay=wiring.relay(), lifecycles=(wiring.events, CountsWritten(part, wiring))
    )
    return RelayService(application=application).run()


if __name__ == "__main__":
    sys.exit(main())
