"""Handlers that reconnect for each event are reported once."""

import itertools

import pytest

from pragmatic_ddd_app.handlers.connection_slots import ConnectionSlots
from pragmatic_ddd_app.handlers.overflow import OverflowCounter
from tests.support.durable.service import on_postgresql
from tests.support.warning_codes import warning_codes


@on_postgresql
@pytest.mark.parametrize(("pool_size", "expected"), [(1, ["pool-overflow"]), (2, []), (0, [])])
def test_only_a_pool_that_keeps_too_few_is_reported(new_engine, caplog, pool_size, expected):
    engine = new_engine(pool_size=pool_size, max_overflow=10)
    slots = ConnectionSlots(engine, {"packing": 1, "billing": 1})

    for _ in range(22):
        with slots.slot("packing"), engine.connect(), slots.slot("billing"), engine.connect():
            pass

    assert warning_codes(caplog) == expected
    assert "max_overflow" not in caplog.text


@on_postgresql
@pytest.mark.parametrize(
    ("max_overflow", "seconds_apart", "expected"),
    [(1, 3, ["pool-overflow"]), (1, 4, []), (0, 3, [])],
)
def test_rare_overflows_and_a_full_pool_are_not_reported(
    new_engine, caplog, max_overflow, seconds_apart, expected
):
    engine = new_engine(pool_size=1, max_overflow=max_overflow)
    times = itertools.count(step=seconds_apart)
    counter = OverflowCounter(engine, handlers=2, monotonic=lambda: next(times))

    with engine.connect():
        for _ in range(50):
            counter.before_checkout()

    assert warning_codes(caplog) == expected
