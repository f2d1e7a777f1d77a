"""Contract test suites for the ports, and test doubles for applications.

To test an adapter, subclass the suite of its port, provide the fixtures and run pytest. Where a
suite checks an error message, it also accepts the wording that earlier releases required.
"""

from pragmatic_ddd import _moved_modules

_moved_modules.register(
    __name__,
    {
        "accounts": "unit_of_work",
        "broker_binding": "broker.binding",
        "broker_consuming": "broker.consuming",
        "broker_life": "broker.outages",
        "broker_order": "broker.consuming",
        "broker_outage": "broker.outages",
        "broker_publishing": "broker.publishing",
        "broker_refusing": "broker.publishing",
        "broker_subscribing": "broker.consuming",
        "event_manager_binding": "event_manager",
        "event_manager_life": "event_manager",
        "event_publishing": "event_manager",
        "event_subscribing": "event_manager",
        "inbox_binding": "inbox",
        "outbox_binding": "outbox_store.binding",
        "outbox_claiming": "outbox_store.claims",
        "outbox_dead_letters": "outbox_store.maintenance",
        "outbox_lapsing": "outbox_store.claims",
        "outbox_operating": "outbox_store.maintenance",
        "outbox_ordering": "outbox_store.claims",
        "outbox_settling": "outbox_store.storing",
        "outbox_storing": "outbox_store.storing",
        "outbox_tidying": "outbox_store.maintenance",
        "parcel_desk": "broker.binding",
        "repository_locking": "repository",
        "serializer_events": "serializer",
        "serializer_values": "serializer",
        "slow_desk": "broker.binding",
        "subscriber_calls": "event_manager",
        "told_metrics": "broker.binding",
        "unit_of_work_ending": "unit_of_work",
        "unit_of_work_registering": "unit_of_work",
        "unit_of_work_removing": "unit_of_work",
        "unit_of_work_trying": "unit_of_work",
        "wallets": "repository",
    },
)
