"""Uses the tutorial's two services, which are in the current folder."""


def pay_an_order():
    from datetime import timedelta

    import billing
    import shop

    shop.app.create_topics()
    billing.app.create_topics()
    with shop.app, billing.app:
        shop.place("order-5", "kettle")
        with shop.app.unit_of_work() as work:
            work.get(shop.Order, "order-5").pay()
            work.commit()
        (paid,) = shop.app.committed_events(work)
        shop.app.wait_until_handled(paid, "warehouse", timeout=timedelta(seconds=60))
        received = billing.OrderPaid(
            event_id=paid.event_id, aggregate_id="order-5", product="kettle"
        )
        billing.app.wait_until_handled(received, "invoices", timeout=timedelta(seconds=60))
