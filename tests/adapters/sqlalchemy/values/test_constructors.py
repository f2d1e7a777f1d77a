"""When a constructor that changes its own values fails the write, and when it only warns."""

import dataclasses
import datetime as dt
import itertools
import uuid
from decimal import Decimal
from typing import Annotated

import attrs
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from pragmatic_ddd import DomainEvent, IUnitOfWork, Job
from pragmatic_ddd.domain.constructor_check import has_custom_constructor, has_custom_validator
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd_app import Application, JavaFormat
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer, ValueCodecs
from pragmatic_ddd_sqlalchemy import ValueObjectType
from tests.adapters.sqlalchemy.values.channels import (
    class_with,
    delivered,
    mapped,
    through_aggregate,
    through_column,
    through_event,
    through_job,
)
from tests.support import servers
from tests.support.warning_codes import warning_codes

CODE = "constructor-changes-value"


def converting(annotation, converter, **options):
    """Return a new class, because each class warns only once."""

    @attrs.frozen
    class Amount:
        cents: annotation = attrs.field(converter=converter, **options)

    return Amount


def to_cents(euros):
    return round(euros * 100)


def a_wrong_event():
    amount = converting(int, to_cents, eq=False)
    return class_with(DomainEvent, list[amount])(aggregate_id="1", content=[amount(12.5)])


def through_composite(kind, value):
    return through_aggregate(kind, value, {"content_cents": sa.PickleType})


on_every_channel = pytest.mark.parametrize(
    "send", [through_event, through_job, through_column, through_composite]
)


def test_a_subscribed_event_fails_its_command_with_the_field_and_the_remedy():
    event = a_wrong_event()
    with mapped(int, {"content": sa.Integer}) as (root, engine):
        metadata = sa.inspect(root).local_table.metadata
        app = Application.service("shop", engine, metadata=metadata, events=[type(event)], roles=[])
        metadata.create_all(engine)

        @app.subscriber("billing")
        def bill(received: type(event)): ...

        def place(order_id: int, work: IUnitOfWork):
            order = root(id=order_id, content=1)
            order.collect_event(event)
            work.add(order)

        with pytest.raises(EventSerializationError, match=r"Amount .* class method") as caught:
            app.execute(place, 1)

        assert caught.value.field == "content[0].cents"
        with orm.Session(engine) as session:
            assert session.get(root, 1) is None


def test_a_service_that_only_publishes_rejects_it_too():
    event = a_wrong_event()
    serializer = OrjsonEventSerializer(EventTypeRegistry(type(event)))

    class Wrapper:
        serialize = serializer.serialize
        deserialize = serializer.deserialize

    with pytest.raises(EventSerializationError, match="constructor of Amount"):
        delivered(event, subscribes=False, serializer=Wrapper())


def test_hand_wiring_and_a_codec_outside_a_column_reject_it_too():
    amount = converting(int, to_cents)

    with pytest.raises(EventSerializationError, match="constructor of Amount"):
        OrjsonEventSerializer(EventTypeRegistry()).serialize(a_wrong_event())
    with pytest.raises(ValueError, match="constructor of Amount"):
        ValueCodecs().codec(amount).to_json(amount(1))


def test_a_pydantic_validator_that_extends_a_list_in_place_is_rejected():
    class Route(pydantic.BaseModel):
        stops: Annotated[
            list[int], pydantic.BeforeValidator(lambda stops: stops.append(0) or stops)
        ]

    with pytest.raises(ValueError, match="stops: the validators of Route would change it"):
        ValueCodecs().codec(Route).to_json(Route(stops=[]))


def test_an_events_own_converter_is_checked_without_revealing_its_value():
    class Issued(DomainEvent, name="test.issued"):
        token: uuid.UUID = attrs.field(converter=uuid.UUID)

    token = str(uuid.uuid4())
    with pytest.raises(EventSerializationError, match="would raise AttributeError") as caught:
        delivered(Issued(aggregate_id="1", token=token))

    assert caught.value.field == "token"
    assert caught.value.__cause__ is None
    assert token not in str(caught.value)


def test_a_constructor_that_changes_the_type_of_its_own_value_is_rejected():
    kind = converting(list[str], lambda item: [item])

    with pytest.raises(EventSerializationError, match=r"content\.cents: the constructor"):
        through_event(kind, kind("tea"))


@on_every_channel
@pytest.mark.parametrize(
    ("annotation", "results"),
    [
        pytest.param(int, range(100), id="clock"),
        pytest.param(int, [1_800_000_000, 1_800_000_001], id="whole seconds"),
        pytest.param(dt.date, [dt.date(2026, 1, 1), dt.date(2026, 1, 2)], id="midnight"),
        pytest.param(tuple[int, ...], [(0, 8), (8, 0)], id="order of a set"),
        pytest.param(dict[str, list[int]], [{"a": [0, 8]}, {"a": [8, 0]}], id="nested order"),
        pytest.param(list[float], [[0.5], [0.49999999999999994]], id="rounded float"),
        pytest.param(Decimal, [Decimal(1), Decimal(1) / 3 * 3], id="rounded decimal"),
        pytest.param(str, ["a teapots ", "a teapots"], id="cut at a space"),
    ],
)
def test_a_value_that_varies_only_warns(send, annotation, results, caplog):
    source = itertools.chain(results, itertools.repeat(results[-1]))
    kind = converting(annotation, lambda _: next(source))

    send(kind, kind(None))

    assert warning_codes(caplog).count(CODE) == 1


def test_a_clock_neither_hides_another_change_nor_counts_for_the_enclosing_class(caplog):
    ticks = itertools.count()
    stamp = converting(int, lambda _: next(ticks))

    @attrs.frozen
    class Payment:
        at: stamp
        cents: int = attrs.field(converter=to_cents)

    through_event(Payment, Payment(stamp(0), 0))
    with pytest.raises(EventSerializationError, match="constructor of Payment"):
        through_event(Payment, Payment(stamp(0), 1))

    assert warning_codes(caplog).count(CODE) == 1


def test_a_field_that_follows_the_version_of_its_event_only_warns(caplog):
    class Revised(DomainEvent, name="test.revised"):
        label: str = ""

        def __attrs_post_init__(self):
            object.__setattr__(self, "label", f"v{self.aggregate_version}")

    assert delivered(Revised(aggregate_id="1").placed_at(3, 0)).label == "v3"
    assert CODE in warning_codes(caplog)


@on_every_channel
def test_an_equal_amount_with_more_zeros_is_accepted(send, caplog):
    kind = converting(Decimal, lambda amount: amount * Decimal("1.0"))

    assert send(kind, kind(5)) == kind(5)
    assert CODE not in warning_codes(caplog)


def test_equal_amounts_in_a_collection_are_accepted(caplog):
    kind = converting(list[Decimal], lambda prices: [price * Decimal("1.0") for price in prices])

    assert through_event(kind, kind([5])) == kind([5])
    assert CODE not in warning_codes(caplog)


@pytest.mark.parametrize("converter", [lambda _: float("nan"), lambda _: object()])
def test_a_column_value_that_equals_nothing_does_not_warn(converter, caplog):
    kind = converting(object, converter)

    through_composite(kind, kind(None))

    assert CODE not in warning_codes(caplog)


def test_a_pydantic_validator_that_sorts_in_place_only_warns(caplog):
    class Route(pydantic.BaseModel):
        stops: Annotated[list[int], pydantic.BeforeValidator(lambda stops: stops.sort() or stops)]

    route = Route(stops=[2])
    route.stops.append(1)

    assert through_event(Route, route).stops == [1, 2]
    assert CODE in warning_codes(caplog)


def test_an_event_that_java_would_receive_changed_is_rejected():
    event = a_wrong_event()
    java = JavaFormat({"Paid": type(event)}, send_to={type(event): "billing"})
    broker = f"rocketmq://{servers.rocketmq_name_server()}"  # never contacted

    with pytest.raises(EventSerializationError, match="constructor of Amount"):
        delivered(event, subscribes=False, broker=broker, topic="paid", formats={"paid": java})


@dataclasses.dataclass(eq=False)
class Node:
    child: "Node | None"

    def __post_init__(self): ...


def test_a_deep_value_that_compares_by_identity_is_accepted(caplog):
    node = None
    for _ in range(60):
        node = Node(node)

    through_event(Node, node)

    assert CODE not in warning_codes(caplog)


@pytest.mark.parametrize("is_composite", [True, False])
def test_a_stored_row_still_loads_and_its_other_columns_can_change(is_composite):
    amount = converting(int, to_cents)
    column_type = sa.Integer if is_composite else ValueObjectType(ValueCodecs().codec(amount))
    stored = 1 if is_composite else '{"cents":1}'
    with mapped(amount, {"content": column_type}) as (root, engine):
        metadata = sa.inspect(root).local_table.metadata
        event = class_with(DomainEvent, int)(aggregate_id="1", content=1)
        app = Application.service("shop", engine, metadata=metadata, events=[type(event)], roles=[])
        metadata.create_all(engine)
        with engine.begin() as connection:
            connection.exec_driver_sql("INSERT INTO holders VALUES (1, 1, ?)", (stored,))

        def touch(holder_id: int, work: IUnitOfWork):
            holder = work.get(root, holder_id)
            holder.collect_event(event)
            return holder.content

        assert app.execute(touch, 1) == amount(1)


@pytest.mark.parametrize(
    "kind",
    [
        class_with(DomainEvent, int),
        class_with(Job, int),
        converting(int, None, validator=attrs.validators.ge(0)),
        dataclasses.make_dataclass("Plain", ["cents"]),
        dataclasses.make_dataclass("Slotted", ["cents"], frozen=True, slots=True),
    ],
)
def test_a_plain_class_is_not_rebuilt(kind):
    assert not has_custom_constructor(kind)


@pytest.mark.parametrize("base", [DomainEvent, Job])
def test_the_validators_of_the_standard_fields_need_no_check(base):
    assert not has_custom_validator(class_with(base, int))
