"""The backoff after failed relay rounds."""

import datetime as dt

from pragmatic_ddd.application.outbox.backoff import RelayErrors
from pragmatic_ddd_local import CountingMetrics

SECOND = dt.timedelta(seconds=1)


def test_a_successful_round_restarts_the_backoff_of_the_relay() -> None:
    errors = RelayErrors(poll_interval=SECOND, metrics=CountingMetrics())
    delays = [errors.record(RuntimeError("failed round")) for _ in range(4)]

    errors.reset()

    assert errors.record(RuntimeError("failed round")) <= SECOND < delays[-1]
