"""A traceback is left out of the log only if the same failure was logged recently."""

import traceback

import pytest

from pragmatic_ddd.application.durable import logged_tracebacks
from pragmatic_ddd.application.durable.logged_tracebacks import LoggedTracebacks


def wrap(cause):
    raise RuntimeError("the call has failed") from cause


def group(cause):
    raise ExceptionGroup("the calls have failed", [cause])


def earlier_event(tracebacks, event_id, cause, *, fail=wrap, subscriber="ship"):
    with pytest.raises((RuntimeError, ExceptionGroup)) as raised:
        fail(cause)
    text = "".join(traceback.format_exception(raised.value))
    return tracebacks.earlier_event(subscriber, raised.value, text, event_id)


@pytest.mark.parametrize("fail", [wrap, group])
def test_a_cause_of_another_type_is_another_failure(fail):
    tracebacks = LoggedTracebacks()
    earlier_event(tracebacks, "first", TimeoutError("order 1"), fail=fail)

    assert earlier_event(tracebacks, "second", TimeoutError("order 2"), fail=fail) == "first"
    assert earlier_event(tracebacks, "third", PermissionError("order 3"), fail=fail) is None


def test_an_error_that_is_its_own_cause_is_recognized():
    tracebacks = LoggedTracebacks()
    cause = KeyError()
    cause.__cause__ = cause
    earlier_event(tracebacks, "first", cause)

    assert earlier_event(tracebacks, "second", cause) == "first"


def test_a_traceback_is_logged_again_after_ten_minutes(simulation):
    tracebacks = LoggedTracebacks()
    earlier_event(tracebacks, "first", KeyError())

    simulation.run(599)
    assert earlier_event(tracebacks, "second", KeyError()) == "first"
    simulation.run(1)
    assert earlier_event(tracebacks, "third", KeyError()) is None


def test_only_a_limited_number_of_tracebacks_is_remembered(monkeypatch):
    monkeypatch.setattr(logged_tracebacks, "_MAX_TRACEBACKS", 2)
    tracebacks = LoggedTracebacks()
    for subscriber in ("ship", "mail", "audit"):
        earlier_event(tracebacks, "first", KeyError(), subscriber=subscriber)

    assert earlier_event(tracebacks, "second", KeyError(), subscriber="audit") == "first"
    assert earlier_event(tracebacks, "second", KeyError(), subscriber="ship") is None
