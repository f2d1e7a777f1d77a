"""When the failures of a handler count as an outage of the database."""

import datetime as dt

from pragmatic_ddd.application.durable import handler_outages


def test_a_handler_outage_counts_once_it_lasts_and_until_its_retry_is_overdue():
    now = 100.0
    outages = handler_outages.HandlerOutages(monotonic=lambda: now)
    retry_in = dt.timedelta(seconds=3)

    outages.record("handler", now, retry_in)
    now = 103.0
    assert outages.failing_since() is None
    outages.record("handler", now, retry_in)
    now = 110.0
    assert outages.failing_since() == 100.0
    now = 112.0
    assert outages.failing_since() is None
    outages.record("handler", now, retry_in)
    assert outages.failing_since() is None
