"""The warnings of a unit of work about events that it does not store."""

from tests.unit.application.orders import Order, Shop


def warnings_about_orders(caplog) -> list[str]:
    return [message for message in caplog.messages if "unit.order" in message]


def test_an_aggregate_that_raised_events_but_was_never_added_is_reported(caplog) -> None:
    with Shop().work() as work:
        Order.place("o1", "cup")
        work.commit()

    [message] = warnings_about_orders(caplog)
    assert "unit.order 'o1' (unit.order.placed)" in message
    assert "never added" in message


def test_an_event_after_the_commit_is_reported_only_once(caplog) -> None:
    with Shop().work() as work:
        order = Order.place("o1", "cup")
        work.add(order)
        work.commit()
        order.pay()

    [message] = warnings_about_orders(caplog)
    assert "no later commit" in message


def test_an_aggregate_that_an_inner_unit_of_work_rolled_back_is_not_reported(caplog) -> None:
    shop = Shop()
    with shop.work() as outer:
        order = Order.place("o1", "cup")
        with shop.work() as inner:
            inner.add(order)
            inner.rollback()
        outer.commit()

    assert order.triggered_events
    assert warnings_about_orders(caplog) == []
