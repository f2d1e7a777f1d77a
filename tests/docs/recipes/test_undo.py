"""The guide to undoing an external call: stock stays reserved only if the order is stored."""

import datetime as dt

import pytest

from tests.support.script import run_program
from tests.support.waiting import wait_for

_PATIENCE_SECONDS = 60


@pytest.fixture
def shop(import_guide):
    shop = import_guide("recipes", "Undo an external call")
    shop.calls = []
    shop.warehouse.release = lambda key: shop.calls.append(("release", key))
    yield shop
    shop.engine.dispose()


def _stored_orders(shop):
    with shop.engine.connect() as connection:
        return connection.scalars(shop.orders.select()).all()


def _fire_the_undo(shop):
    (timer,) = shop.app.timers.search().entries
    shop.app.timers.fire([timer.id])


def test_the_stock_is_released_after_a_crash(shop, tmp_path):
    done = run_program(
        "tests.docs.recipes.programs.undo:crash_after_the_call", timeout_seconds=100, cwd=tmp_path
    )
    assert done.returncode == 9, done.stderr
    key = done.stdout.splitlines()[-1]

    with shop.app:
        _fire_the_undo(shop)
        wait_for(lambda: shop.calls, _PATIENCE_SECONDS, "the release")

    assert shop.calls == [("release", key)]
    assert key not in _stored_orders(shop)


def test_a_request_that_is_slower_than_the_undo_stores_no_order(shop):
    def reserve_late(key, product):
        wait_for(lambda: shop.calls, _PATIENCE_SECONDS, "the first release")
        shop.calls.append(("reserve", key))

    shop.UNDO_AFTER = dt.timedelta()
    shop.warehouse.reserve = reserve_late

    with shop.app:
        with pytest.raises(TimeoutError, match="reservation expired"):
            shop.buy("teapot")
        wait_for(lambda: len(shop.calls) == 3, _PATIENCE_SECONDS, "the second release")

    assert [name for name, _ in shop.calls] == ["release", "reserve", "release"]
    assert shop.calls[0][1] not in _stored_orders(shop)


def test_an_undo_that_has_fired_does_not_release_a_stored_order(shop):
    def reserve_until_the_undo_has_fired(key, product):
        _fire_the_undo(shop)
        wait_for(lambda: not shop.app.timers.search().entries, _PATIENCE_SECONDS, "the timer")

    shop.warehouse.reserve = reserve_until_the_undo_has_fired
    expiry = shop.app.subscribers.named("expire-reservation")
    expiry.pause()

    with shop.app:
        shop.buy("teapot")
    expiry.resume()
    with shop.app:
        assert shop.app.wait_until_idle()

    assert len(expiry.search().entries) == 1
    assert shop.calls == []
    assert len(_stored_orders(shop)) == 2  # with the order of the guide itself
