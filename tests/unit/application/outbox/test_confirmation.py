import datetime as dt
import queue

from pragmatic_ddd.application.outbox import ConfirmationLoop
from pragmatic_ddd.errors import InfrastructureError
from tests.support.outbox_builders import DEADLINE


def test_failed_rounds_are_logged_once_and_affect_only_readiness(caplog):
    outcomes = [None, InfrastructureError("secret"), InfrastructureError("secret"), None]
    seen = queue.SimpleQueue()

    def confirm():
        seen.put(loop.check_health())
        if outcomes and (error := outcomes.pop(0)):
            raise error

    loop = ConfirmationLoop(confirm=confirm, interval=dt.timedelta(milliseconds=1))
    with loop:
        states = [seen.get(timeout=DEADLINE.total_seconds()) for _ in range(5)]

    assert [state.is_ready for state in states] == [False, True, False, False, True]
    assert all(state.is_live and "secret" not in state.detail for state in states)
    assert caplog.text.count("cannot confirm") == 1
    assert not loop.check_health().is_live
