"""A confirmation loop closes its connector when it stops."""

import datetime as dt

from pragmatic_ddd.application.outbox import ConfirmationLoop
from tests.support.waiting import eventually


def test_the_connector_is_closed_after_the_last_round():
    steps = []
    loop = ConfirmationLoop(
        confirm=lambda: steps.append("confirm"),
        close=lambda: steps.append("close"),
        interval=dt.timedelta(hours=1),
    )

    with loop:
        eventually(lambda: steps)

    eventually(lambda: steps == ["confirm", "close"], lambda: steps)
