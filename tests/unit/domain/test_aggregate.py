import gc
import pickle
import uuid
import weakref
from decimal import Decimal
from typing import Any

import pytest

from pragmatic_ddd.domain import AggregateRoot, DomainEvent, MessageCode, TriggeredEvents
from pragmatic_ddd.domain.pending import observe_collection
from pragmatic_ddd.errors import ForeignEventError, VersionMismatchError


class OrderPaid(DomainEvent, name="shop.order.paid"):
    total: Decimal = Decimal(1)


class Order(AggregateRoot, name="shop.order"):
    paid: bool = False


class ExpressOrder(Order):
    pass


class Nameless(AggregateRoot):
    pass


def a_payment(of: str = "1") -> OrderPaid:
    return OrderPaid(aggregate_id=of)


def events_of(order: AggregateRoot) -> list[DomainEvent]:
    return order.triggered_events.drain()


def test_a_name_is_inherited_by_subclasses() -> None:
    assert Order.aggregate_name == ExpressOrder.aggregate_name == "shop.order"
    assert Nameless.aggregate_name == ""


def test_an_invalid_name_is_rejected() -> None:
    with pytest.raises(TypeError, match="Wrong"):

        class Wrong(AggregateRoot, name="shop order"):
            pass


def test_a_pickle_names_its_classes_as_earlier_releases_do() -> None:
    order = Order(id="1")
    payment = a_payment()
    order.collect_event(payment)

    pickled = pickle.dumps(order, protocol=2)

    assert b"pragmatic_ddd.domain.aggregate\n_Pending\n" in pickled
    assert b"pragmatic_ddd.domain.aggregate\nTriggeredEvents\n" in pickled
    assert events_of(pickle.loads(pickled)) == [payment]


def test_events_are_collected_in_order() -> None:
    order = Order(id="1")
    first, second = a_payment(), a_payment()

    order.collect_event(first)
    order.collect_event(second)

    assert len(order.triggered_events) == 2
    assert events_of(order) == [first, second]
    assert events_of(order) == []


def test_an_event_notes_the_operation_that_caused_it() -> None:
    order = Order(id="1")

    order.collect_event(a_payment(), operation="pay-by-card")

    assert [event.operation_code for event in events_of(order)] == ["pay-by-card"]


@pytest.mark.parametrize("identity", [7, uuid.UUID(int=7), "7"])
def test_an_id_of_another_type_is_compared_as_text(identity: object) -> None:
    order = Order(id=identity)

    order.collect_event(a_payment(of=str(identity)))

    assert len(order.triggered_events) == 1


@pytest.mark.parametrize("identity", ["2", None, 11])
def test_an_event_of_another_aggregate_is_rejected(identity: object) -> None:
    order = Order(id=identity)

    with pytest.raises(ForeignEventError) as refusal:
        order.collect_event(a_payment(of="1"))

    assert refusal.value.aggregate_name == "shop.order"
    assert refusal.value.event_aggregate_id == "1"
    assert "shop.order.paid" in str(refusal.value)
    assert len(order.triggered_events) == 0


def test_the_error_for_an_event_raised_without_an_id_suggests_collect_event_later() -> None:
    order = Order(id=None)

    with pytest.raises(ForeignEventError, match=r"collect_event_later\(\)"):
        order.collect_event(a_payment(of=str(order.id)))
    assert len(order.triggered_events) == 0


def test_only_a_domain_event_can_be_collected() -> None:
    order = Order(id="1")

    with pytest.raises(TypeError, match="can only collect a DomainEvent"):
        order.collect_event("paid")  # type: ignore[arg-type]  # intentional
    assert len(order.triggered_events) == 0


def test_an_aggregate_without_a_name_raises_no_events() -> None:
    nameless = Nameless(id="1")

    with pytest.raises(TypeError, match="has no name"):
        nameless.collect_event(a_payment())
    with pytest.raises(TypeError, match="has no name"):
        nameless.collect_event_later(a_payment)


def test_a_deferred_event_is_built_when_it_is_drained() -> None:
    order = Order(id=None)
    order.collect_event_later(lambda: a_payment(of=str(order.id)))
    order.id = 42

    [event] = events_of(order)

    assert event.aggregate_id == "42"


def test_a_deferred_event_of_another_aggregate_is_rejected_and_kept() -> None:
    order = Order(id="1")
    order.collect_event_later(lambda: a_payment(of="2"))

    with pytest.raises(ForeignEventError):
        events_of(order)
    assert len(order.triggered_events) == 1


def test_an_instance_that_was_made_without_its_constructor_collects_events() -> None:
    loaded = object.__new__(Order)
    loaded.id = "1"

    loaded.collect_event(a_payment())

    assert len(loaded.triggered_events) == 1


def test_an_aggregate_is_new_until_it_has_a_version() -> None:
    order = Order(id="1")
    assert order.is_new

    order.version = 1

    assert not order.is_new


def test_an_observer_is_notified_before_each_event() -> None:
    order = Order(id="1")
    seen: list[tuple[AggregateRoot, int]] = []
    observe_collection(order, lambda root: seen.append((root, len(root.triggered_events))))

    order.collect_event(a_payment())
    order.collect_event_later(a_payment)
    with pytest.raises(ForeignEventError):
        order.collect_event(a_payment(of="2"))
    observe_collection(order, None)
    order.collect_event(a_payment())

    assert seen == [(order, 0), (order, 1)]


def test_an_aggregate_with_events_can_be_garbage_collected() -> None:
    order = Order(id="1")
    order.collect_event(a_payment())
    forgotten = weakref.ref(order)

    del order
    gc.collect()

    assert forgotten() is None


def test_a_subclass_may_narrow_its_id() -> None:
    class Invoice(AggregateRoot, name="shop.invoice"):
        id: int

    arguments: dict[str, Any] = {}
    with pytest.raises(TypeError, match="id"):
        Invoice(**arguments)
    assert Invoice(id=5).id == 5


def test_an_aggregate_that_was_loaded_without_a_version_is_not_new() -> None:
    loaded = object.__new__(Order)

    assert not loaded.is_new


TOO_LATE = MessageCode("shop.order.too-late", "not after {hour} o'clock")


def test_an_aggregate_knows_the_version_it_has_and_the_one_that_it_will_be_stored_with() -> None:
    order = Order(id="1")
    assert (order.old_version, order.new_version) == (0, 1)

    order.version = 4

    assert (order.old_version, order.new_version) == (4, 5)


def test_an_aggregate_that_was_loaded_without_a_version_has_none() -> None:
    loaded = object.__new__(Order)

    assert (loaded.old_version, loaded.new_version) == (0, 0)


def test_an_aggregate_can_be_made_new_again() -> None:
    order = Order(id="1", version=3)
    order.mark_new()

    assert order.is_new
    assert order.new_version == 1


def test_broken_rules_are_noted_in_order() -> None:
    order = Order(id="1")

    order.add_broken_rule(TOO_LATE, hour=5)
    order.add_broken_rule(TOO_LATE, hour=6)

    assert [broken.text for broken in order.broken_rules] == [
        "not after 5 o'clock",
        "not after 6 o'clock",
    ]
    with pytest.raises(TypeError, match="expects the parameters"):
        order.add_broken_rule(TOO_LATE)
    assert [broken.code for broken in order.broken_rules] == ["shop.order.too-late"] * 2


def test_the_state_of_a_unit_of_work_is_forgotten_at_its_end() -> None:
    order = Order(id="1")
    order.record_operation("shop.order.pay")
    order.collect_event(a_payment())
    order.add_broken_rule(TOO_LATE, hour=5)

    order.clear_work_unit_state()

    assert len(order.triggered_events) == len(order.triggered_operations) == 0
    assert order.broken_rules == ()


def test_the_default_data_sync_hook_does_nothing() -> None:
    order = Order(id="1")
    order.trigger_data_sync_hook()

    assert vars(order) == vars(Order(id="1"))


class OrderShipped(DomainEvent, name="shop.order.shipped"):
    pass


def paid() -> OrderPaid:
    return OrderPaid(aggregate_id="1")


def shipped() -> OrderShipped:
    return OrderShipped(aggregate_id="1")


def test_a_snapshot_shows_the_ready_events_and_removes_none() -> None:
    events = TriggeredEvents()
    first = paid()
    events.add(first)
    events.add_later(shipped)

    assert events.snapshot() == (first,)
    assert len(events) == 2


def test_deferred_events_keep_their_order() -> None:
    events = TriggeredEvents()
    first, last = paid(), paid()
    events.add(first)
    events.add_later(shipped)
    events.add(last)

    drained = events.drain()

    assert [drained[0], drained[2]] == [first, last]
    assert isinstance(drained[1], OrderShipped)
    assert len(events) == 0


def test_a_factory_that_fails_loses_nothing() -> None:
    events = TriggeredEvents()
    ids: list[str] = []

    def build() -> DomainEvent:
        if not ids:
            raise LookupError("no id yet")
        return OrderShipped(aggregate_id=ids[0])

    events.add(paid())
    events.add_later(build)

    with pytest.raises(LookupError):
        events.drain()
    ids.append("1")
    assert len(events.drain()) == 2


def test_ready_events_of_a_class_can_be_removed() -> None:
    events = TriggeredEvents()
    events.add(paid())
    kept = shipped()
    events.add(kept)
    events.add_later(paid)

    assert events.remove(OrderPaid) == 1
    assert events.snapshot() == (kept,)
    assert len(events) == 2


def test_events_raised_after_a_mark_can_be_discarded() -> None:
    events = TriggeredEvents()
    first = paid()
    events.add(first)
    mark = events.mark()
    events.add(shipped())

    events.cut_back(1)
    assert events.snapshot() == (first,)

    events.drain()
    events.reset(mark)
    assert events.snapshot() == (first,)


def test_expect_version_compares_the_version() -> None:
    order = Order(id="1", version=3)
    order.expect_version(3)

    with pytest.raises(VersionMismatchError, match="'1' has version 3, but version 2 was expected"):
        order.expect_version(2)
    for invalid in ("3", True, None):
        with pytest.raises(TypeError, match="must be an int"):
            order.expect_version(invalid)


def test_expect_version_rejects_a_higher_version() -> None:
    with pytest.raises(VersionMismatchError, match="has version 3, but version 4 was expected"):
        Order(id="1", version=3).expect_version(4)


def test_a_field_that_hides_a_member_is_rejected() -> None:
    class Flags:
        broken_rules = ()

    with pytest.raises(TypeError, match=r"Seller\.is_new hides AggregateRoot\.is_new"):
        type("Seller", (AggregateRoot,), {"__annotations__": {"is_new": bool}})
    with pytest.raises(TypeError, match=r"hides AggregateRoot\.broken_rules"):
        type("Seller", (Flags, AggregateRoot), {})


def test_a_subclass_can_declare_inherited_data_and_override_a_property() -> None:
    class Seller(AggregateRoot):
        version: int = 0
        is_deleted: bool = False

        @property
        def old_version(self) -> int:
            return self.version + 10

    assert Seller(id="1").old_version == 10
