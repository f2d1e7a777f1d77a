"""The programs of ``test_thread_pool_event_manager.py``."""

from pragmatic_ddd.ports import Delivery
from tests.adapters.local.shop import OrderPaid, a_payment
from tests.adapters.local.test_thread_pool_event_manager import AN_HOUR, a_manager


def exit_with_a_delayed_call():
    manager = a_manager(delay=AN_HOUR)
    manager.register_subscriber(
        "later", OrderPaid, lambda event: print(event.total), delivery=Delivery.DELAYED
    )
    manager.start()
    manager.publish(a_payment(7))
