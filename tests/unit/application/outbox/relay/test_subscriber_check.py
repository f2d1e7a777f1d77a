"""A relay warns if its events can reach no subscriber."""

import pytest

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox import OutboxRelay, RelayApplication, RelayService
from pragmatic_ddd_local import InMemoryEventManager, InMemoryOutboxStore, ThreadPoolEventManager
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from tests.support.waiting import eventually
from tests.support.warning_codes import warning_codes


class Paid(DomainEvent, name="relay.paid"):
    pass


class CustomEventManager(InMemoryEventManager):
    pass


@pytest.mark.parametrize(
    ("kind", "subscribes", "expected"),
    [
        (InMemoryEventManager, False, ["no-subscribers"]),
        (ThreadPoolEventManager, False, ["no-subscribers"]),
        (InMemoryEventManager, True, []),
        (CustomEventManager, False, []),
    ],
)
def test_an_in_process_event_manager_needs_a_subscriber(kind, subscribes, expected, caplog):
    events = kind(OrjsonEventSerializer(EventTypeRegistry(Paid)))
    if subscribes:
        events.register_subscriber("audit", Paid, lambda _: None)
    relay = OutboxRelay(store=InMemoryOutboxStore(), publisher=events)
    application = RelayApplication(relay=relay, lifecycles=[events])

    assert RelayService(application=application).run_once() == 0
    assert warning_codes(caplog) == expected
    warnings = [record for record in caplog.records if "no subscriber in" in record.message]
    assert all(record.name.startswith("pragmatic_ddd.") for record in warnings)


def test_a_relay_without_a_service_warns_once(caplog):
    with InMemoryEventManager(OrjsonEventSerializer(EventTypeRegistry(Paid))) as events:
        with OutboxRelay(store=InMemoryOutboxStore(), publisher=events):
            eventually(lambda: warning_codes(caplog) == ["no-subscribers"])
        caplog.clear()
        relay = OutboxRelay(store=InMemoryOutboxStore(), publisher=events)
        relay.run_once()
        relay.run_once()

    assert warning_codes(caplog) == ["no-subscribers"]
