"""Uses the tutorial's two services, which are in the current folder."""

from contextlib import ExitStack
from pathlib import Path

_WORKER_ROLES = ["relay", "consume"]
_WAITING_EVENT_ID = Path("waiting-event-id")


def leave_an_order_waiting():
    """Register the subscribers without a broker, and then store an event that is not handled."""
    import shop_without_broker as shop

    shop.app.start(roles=_WORKER_ROLES)
    shop.app.shutdown()
    shop.place("order-4", "teapot")
    with shop.app.unit_of_work() as work:
        work.get(shop.Order, "order-4").pay()
        work.commit()
    (paid,) = shop.app.committed_events(work)
    _WAITING_EVENT_ID.write_text(paid.event_id)


def confirm(command):
    """Run a command of the tutorial, and answer its question."""
    from pragmatic_ddd_cli import main

    _, *arguments = command.split()
    raise SystemExit(main([*arguments, "--yes"]))


def pay_an_order():
    from datetime import timedelta

    import billing
    import shop

    shop.app.create_topics()
    billing.app.create_topics()
    with billing.app, ExitStack() as stack:
        shop.app.start(roles=_WORKER_ROLES)
        stack.callback(shop.app.shutdown)
        waiting = shop.OrderPaid(
            event_id=_WAITING_EVENT_ID.read_text(), aggregate_id="order-4", product="teapot"
        )
        shop.place("order-5", "kettle")
        with shop.app.unit_of_work() as work:
            work.get(shop.Order, "order-5").pay()
            work.commit()
        (paid,) = shop.app.committed_events(work)
        shop.app.wait_until_handled([waiting, paid], "warehouse", timeout=timedelta(seconds=60))
        received = billing.OrderPaid(
            event_id=paid.event_id, aggregate_id="order-5", product="kettle"
        )
        billing.app.wait_until_handled(received, "invoices", timeout=timedelta(seconds=60))
