"""Each aggregate has one identity and shares it with no other, however it is mapped."""

import datetime as dt
import decimal
import enum
import types

import pytest
import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.ext.declarative import DeferredReflection

import pragmatic_ddd_sqlalchemy as db
from pragmatic_ddd import AggregateRoot, DomainEvent
from pragmatic_ddd.application.broadcast import BroadcastSubscriber
from pragmatic_ddd.application.inbox import once
from pragmatic_ddd.application.outbox import EventEncoding
from pragmatic_ddd.errors import ForeignEventError
from pragmatic_ddd_local import InMemoryBroadcastMessenger
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class Noted(DomainEvent, name="identity.noted"):
    pass


class Region(enum.Enum):
    NORTH = "n"


ENCODING = EventEncoding(serializer=OrjsonEventSerializer(EventTypeRegistry(Noted)))


class Model:
    """Declares mapped aggregates and stores their events."""

    def __init__(self, engine):
        self.engine = engine
        self.base = orm.declarative_base()
        self.store = db.SqlAlchemyOutboxStore(engine, db.outbox_table(self.base.metadata))
        self.places = None

    def declare(self, table, *, name="order", parent=None, mapper_args=None, **columns):
        mapper_args = dict(mapper_args or {})
        if parent is None or mapper_args.get("concrete"):
            columns["version"] = sa.Column(sa.Integer)
            mapper_args.setdefault("version_id_col", columns["version"])
        body = {"__tablename__": table, "__mapper_args__": mapper_args, **columns}
        bases = (self.base, AggregateRoot) if parent is None else (parent,)
        return types.new_class(
            table.title(), bases, {"name": name}, lambda namespace: namespace.update(body)
        )

    def sessions(self):
        self.base.metadata.create_all(self.engine)
        sessions = orm.sessionmaker(self.engine)
        outbox = db.SqlAlchemyOutbox(store=self.store, encoding=ENCODING, places=self.places)
        outbox.attach(sessions)
        return sessions

    def commit(self, *aggregates):
        with self.sessions().begin() as session:
            session.add_all(map(noted, aggregates))

    def messages(self):
        claimed = self.store.claim_pending(batch_size=10, lease=dt.timedelta(minutes=1))
        return [row.message for row in claimed]

    def places_stored(self):
        return [(m.aggregate_id, m.aggregate_version, m.event_index) for m in self.messages()]


@pytest.fixture
def model(tmp_path):
    model = Model(db.create_sqlite_engine(tmp_path / "identity.db"))
    yield model
    model.base.registry.dispose()
    model.engine.dispose()


def key(kind=sa.String, *arguments, **options):
    return sa.Column(kind, *arguments, primary_key=True, **options)


def noted(aggregate):
    aggregate.collect_event(Noted(aggregate_id="1"))
    return aggregate


def test_a_watermark_inbox_handles_both_tenants_of_a_composite_key(model):
    order = model.declare("orders", tenant=key(), id=key())
    watermarks = db.watermark_table(model.base.metadata)
    model.commit(order(tenant="a", id="1"), order(tenant="b", id="1"))
    handled = []
    inbox = db.SqlAlchemyWatermarkInbox(model.sessions(), watermarks)
    handle = once(inbox, "packing", lambda event, _: handled.append(event.aggregate_id))

    messages = model.messages()
    for message in messages * 2:
        handle(ENCODING.decode(message))

    assert [(message.aggregate_id, message.event_index) for message in messages] == [
        ("a/1", 0),
        ("b/1", 0),
    ]
    assert handled == ["1", "1"]


def test_an_integration_event_has_the_whole_key(model):
    model.commit(model.declare("orders", tenant=key(), id=key())(tenant="a", id="1"))
    broadcast = BroadcastSubscriber(
        messenger=InMemoryBroadcastMessenger(),
        topic="orders",
        message_type="order.noted",
        aggregate_type="order",
        payload=lambda _: {},
    )

    assert broadcast.envelope(ENCODING.decode(model.messages()[0])).aggregate_id == "a/1"


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (sa.String, "a/b ", "a%2Fb%20/1"),
        (sa.Enum(Region), Region.NORTH, "n/1"),
        (sa.DateTime, dt.datetime(2026, 1, 2, tzinfo=dt.UTC), "2026-01-02T00%3A00%3A00/1"),
        (sa.Numeric(8, 2), decimal.Decimal(10), "10/1"),
        (sa.LargeBinary, b"\x00\xff", "00ff/1"),
    ],
)
def test_a_key_is_the_same_when_inserted_updated_and_deleted(model, kind, value, expected):
    order = model.declare("orders", tenant=key(kind), id=key())
    model.commit(order(tenant=value, id="1"))
    with model.sessions().begin() as session:
        noted(session.scalar(sa.select(order)))
    with model.sessions().begin() as session:
        session.delete(noted(session.scalar(sa.select(order))))

    assert model.places_stored() == [(expected, 1, 0), (expected, 2, 0), (expected, 3, 0)]


def test_keys_that_exceed_the_column_stay_distinct(model):
    order = model.declare("orders", tenant=key(), id=key())
    model.commit(*(order(tenant="x" * 300 + end, id="1") for end in "ab"))

    assert len({message.aggregate_id for message in model.messages()}) == 2


@pytest.mark.parametrize("options", [{"unique": True}, {"info": {"pragmatic_ddd.unique": True}}])
def test_an_id_that_is_declared_unique_stays_the_key(model, options):
    model.commit(model.declare("orders", tenant=key(), id=key(**options))(tenant="a", id="1"))

    assert model.places_stored() == [("1", 1, 0)]


@pytest.mark.parametrize(
    "alias", [{}, {"id": orm.synonym("number")}, {"id": property(lambda order: order.number)}]
)
def test_a_composite_key_needs_no_id_column(model, alias):
    order = model.declare("orders", tenant=key(), number=key(sa.Integer), **alias)
    model.commit(order(tenant="a", number=1))

    assert model.places_stored() == [("a/1", 1, 0)]


@pytest.mark.parametrize(("template", "warnings"), [("INV-{1}", 1), ("INV-{0}-{1}", 0)])
def test_a_computed_id_that_omits_a_key_column_is_reported_once(model, caplog, template, warnings):
    computed = property(lambda order: template.format(order.tenant, order.number))
    order = model.declare("orders", tenant=key(), number=key(sa.Integer), id=computed)
    with model.sessions().begin() as session:
        for tenant in "123":  # the first tenant equals the number, which hides the omission
            invoice = order(tenant=tenant, number=1)
            invoice.collect_event(Noted(aggregate_id=invoice.id))
            session.add(invoice)

    assert (
        caplog.text.count("Orders.id 'INV-1' appears to omit the primary key column tenant")
        == warnings
    )
    assert len(caplog.records) == warnings


def test_a_key_may_have_another_name(model):
    order = model.declare("orders", number=key(sa.Integer))
    model.commit(order(number=1))
    with db.SqlAlchemyUnitsOfWork(model.sessions())() as work:
        noted(work.get(order, 1))
        work.commit()

    assert model.places_stored() == [("1", 1, 0), ("1", 2, 0)]
    assert len({order(number=1), order(number=1), order(number=2), order(), order()}) == 4
    with pytest.raises(ForeignEventError):
        noted(order(number=2))


@pytest.mark.parametrize("wrong", [1, "a/1", ("a", 1, 2)])
def test_a_key_of_the_wrong_shape_is_an_invalid_argument(model, wrong):
    order = model.declare("orders", tenant=key(), id=key(sa.Integer))
    model.commit(order(tenant="a", id=1))

    with db.SqlAlchemyUnitsOfWork(model.sessions())() as work:
        with pytest.raises(ValueError, match="one value for each of tenant, id, got"):
            work.get(order, wrong)
        assert work.get(order, ("a", 1)) is work.get(order, {"tenant": "a", "id": 1})


def test_a_key_with_another_name_may_not_change_after_an_event(model):
    order = noted(model.declare("orders", number=key(sa.Integer))(number=1))
    order.number = 2

    with pytest.raises(ForeignEventError), model.sessions().begin() as session:
        session.add(order)


def test_entities_are_equal_only_if_the_whole_key_is(model):
    order = model.declare("orders", tenant=key(), id=key())

    assert order(tenant="a", id="1") == order(tenant="a", id="1")
    assert order(tenant="a", id="1") != order(tenant="b", id="1")


def test_a_part_of_the_key_that_is_not_set_yet_is_not_compared(model):
    line = model.declare("lines", order_id=key(), id=key())

    assert line(id="1") == line(order_id="a", id="1")
    assert line(id="2") != line(order_id="a", id="1")


def test_event_places_cover_a_subclass_with_its_own_name(model, caplog):
    order = model.declare(
        "orders", id=key(), kind=sa.Column(sa.String), mapper_args={"polymorphic_on": "kind"}
    )
    model.places = db.EventPlaces([order], db.event_places_table(model.base.metadata))
    gift = model.declare(
        "gifts",
        name="gift",
        parent=order,
        id=key(sa.ForeignKey("orders.id")),
        mapper_args={"polymorphic_identity": "gift"},
    )
    model.commit(gift(id="1"))

    assert model.messages()[0].headers == {"previousplace": "0.0"}
    assert not caplog.records


def with_concrete_subclass(model, name):
    order = model.declare("orders", id=key(), mapper_args={"version_id_col": None})
    return model.declare("gifts", name=name, parent=order, id=key(), mapper_args={"concrete": True})


def test_separate_tables_with_one_name_are_rejected(model):
    gift = with_concrete_subclass(model, name=None)

    with pytest.raises(TypeError, match="Gifts and Orders have separate tables"):
        model.commit(gift(id="1"))


def test_separate_tables_can_have_their_own_names(model, caplog):
    model.commit(with_concrete_subclass(model, name="gift")(id="1"))

    assert model.places_stored() == [("1", 1, 0)]
    assert not caplog.records


def test_one_row_with_two_names_is_rejected(model):
    order = model.declare("orders", id=key())
    gift = model.declare("gifts", name="gift", parent=order, id=key(sa.ForeignKey("orders.id")))

    with pytest.raises(TypeError, match="Gifts and Orders can load the same row"):
        model.commit(gift(id="1"))


def with_surrogate_key(model, *unique):
    return model.declare(
        "orders",
        number=key(sa.Integer),
        id=sa.Column(sa.String),
        __table_args__=(sa.UniqueConstraint(*unique),),
    )


def test_an_id_that_is_not_the_primary_key_must_be_unique(model):
    order = with_surrogate_key(model, "id", "number")

    with pytest.raises(TypeError, match=r"Orders\.id is neither part of the primary key nor"):
        model.commit(order(number=7, id="1"))


def test_a_unique_id_beside_the_primary_key_names_events_but_is_not_searched(model):
    order = with_surrogate_key(model, "id")
    model.commit(order(number=7, id="1"))
    sessions = model.sessions()
    with sessions.begin() as session:
        session.add(order(number=1, id="another"))

    assert model.places_stored() == [("1", 1, 0)]
    message = r"Orders\.id is not the primary key"
    with db.SqlAlchemyUnitOfWork(sessions()) as work:
        with pytest.raises(TypeError, match=message):
            work.get(order, "1")
        with pytest.raises(TypeError, match=message):
            db.Repository(order, work.session).find_by_id("1")
        assert work.session.scalars(sa.select(order).filter_by(id="1")).one().number == 7
        assert work.session.get_one(order, 7).id == "1"


def test_repr_shows_a_key_with_another_name(model):
    order = model.declare("orders", number=key(sa.Integer))

    assert repr(order(number=1, version=2)) == "Orders(id=1, version=2)"


def test_an_unprepared_reflected_class_does_not_fail_a_commit(model):
    class Legacy(DeferredReflection, model.base):
        __tablename__ = "legacy"
        id = sa.Column(sa.Integer, primary_key=True)

    order = model.declare("orders", id=sa.Column(sa.String(9), primary_key=True))(id="a")
    order.collect_event(Noted(aggregate_id="a"))

    with model.sessions().begin() as session:
        session.add(order)

    assert model.store.backlog().pending == 1
