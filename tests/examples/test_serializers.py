"""The manual's serializers pass their contract, and a whole service runs on MessagePack."""

import datetime as dt
import json
from pathlib import Path

import pytest
import sqlalchemy as sa
from cryptography.fernet import Fernet
from sqlalchemy import orm

from examples.msgpack_serializer import MessagePackSerializer
from pragmatic_ddd import DomainEvent, IUnitOfWork, Job, Saga, handles, starts_with
from pragmatic_ddd.application.events import body_of
from pragmatic_ddd.application.events.dead_letters import dead_letter_of
from pragmatic_ddd.errors import EventSerializationError
from pragmatic_ddd.testing.serializer import (
    CONTRACT_EVENTS,
    ContractSigned,
    SerializerRoundTripContract,
    signed_from_version_1,
)
from pragmatic_ddd_app import Application, Retry, Router, Versioned, enqueue
from pragmatic_ddd_cli import main
from pragmatic_ddd_cli.views import print_letter
from pragmatic_ddd_console import text as console_text
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.support.brokers.catalogue import broker
from tests.support.console_visitor import text_of, visitor_of
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.page import python_blocks
from tests.support.raw_bytes import EVERY_BYTE
from tests.support.waiting import wait_for

_ROOT = Path(__file__).parent.parent.parent
_PATIENCE_SECONDS = 60
_SOON = dt.timedelta(milliseconds=50)


def _contract_registry():
    registry = EventTypeRegistry(*CONTRACT_EVENTS)
    registry.register_upcaster(ContractSigned, 1, signed_from_version_1)
    return registry


@pytest.fixture(scope="module")
def message_pack():
    return MessagePackSerializer(_contract_registry())


@pytest.fixture(scope="module")
def encrypting():
    blocks = python_blocks(_ROOT / "docs/how-to/personal-data.md")
    (source,) = [block.source for block in blocks if "class EncryptingSerializer" in block.source]
    names = {}
    exec(source, names)  # the page's
    return names["EncryptingSerializer"](_contract_registry(), [Fernet.generate_key().decode()])


class TestMessagePack(SerializerRoundTripContract):
    @pytest.fixture
    def serializer(self, message_pack):
        return message_pack


class TestEncryption(SerializerRoundTripContract):
    @pytest.fixture
    def serializer(self, encrypting):
        return encrypting


def test_the_contract_names_an_aggregate_id_that_is_not_in_the_payload():
    class OnlyBusinessFields:
        def serialize(self, event):
            return event.signer.encode()

        def deserialize(self, payload, *, event_type, event_version):
            return ContractSigned(aggregate_id="unknown", signer=payload.decode())

    with pytest.raises(AssertionError, match="got 'unknown': write it into the payload"):
        SerializerRoundTripContract().test_aggregate_id_round_trips(OnlyBusinessFields())


class Base(orm.DeclarativeBase): ...


class Ordered(Job, name="packed.ordered"):
    product: str


class Overdue(DomainEvent, name="packed.overdue"): ...


class Cancelled(DomainEvent, name="packed.cancelled"): ...


class Fulfillment(Base, Versioned, Saga, name="packed.fulfillment"):
    __tablename__ = "fulfillments"
    id: orm.Mapped[str] = orm.mapped_column(sa.String(40), primary_key=True)

    @starts_with(lambda event: event.aggregate_id)
    def ordered(self, event: Ordered) -> None:
        self.schedule_event(Overdue(aggregate_id=self.id), name="packing", after=_SOON)

    @handles(lambda event: event.aggregate_id)
    def timed_out(self, event: Overdue) -> None:
        self.collect_event(Cancelled(aggregate_id=self.id))
        self.complete()


def _registry():
    return EventTypeRegistry(Ordered, Overdue, Cancelled)


def order(key: str, after: dt.timedelta | None, work: IUnitOfWork) -> str:
    return enqueue(work, Ordered(aggregate_id=key, product="tea\0pot"), after=after)


@pytest.fixture
def engine(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        yield engine
        engine.dispose()


class Shop:
    def __init__(self, engine, serializer=None, **options):
        self.products, self.cancelled, self.errors = [], [], []
        router = Router()

        @router.subscriber("warehouse", retry=Retry(attempts=1))
        def pack(job: Ordered) -> None:
            if self.errors:
                raise self.errors.pop()
            self.products.append(job.product)

        @router.subscriber("refunds")
        def refund(event: Cancelled) -> None:
            self.cancelled.append(event.aggregate_id)

        metadata = sa.MetaData()
        if options.pop("has_saga", False):
            router.saga(Fulfillment)
            metadata = Base.metadata
        serializer = serializer or MessagePackSerializer(_registry())
        self.app = Application.service(
            "shop", engine, metadata=metadata, routers=[router], serializer=serializer, **options
        )
        metadata.create_all(engine)


@pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)
def test_a_job_a_timer_and_a_saga_with_its_timeout(engine):
    shop = Shop(engine, has_saga=True)

    with shop.app as app:
        app.execute(order, "now", None)
        app.execute(order, "later", _SOON)
        wait_for(lambda: len(shop.cancelled + shop.products) == 4, _PATIENCE_SECONDS, "handlers")

    assert shop.products == ["tea\0pot"] * 2
    assert sorted(shop.cancelled) == ["later", "now"]


def test_a_dead_letter_is_shown_replayed_resent_archived_and_erased(engine, capsys):
    shop = Shop(engine, archive=True)
    shop.errors.append(ValueError("not yet"))
    started_at = dt.datetime.now(dt.UTC) - dt.timedelta(minutes=1)

    def command(*arguments):
        assert main([*arguments, "--database", str(engine.url)]) == 0
        return capsys.readouterr().out

    with shop.app as app:
        job_id = app.execute(order, "o-1", None)
        app.wait_until_idle()
        stored = app.store.find(job_id).message
        assert b"tea\0pot" in body_of(stored)
        assert stored.payload.decode() in command("show", job_id)
        page = visitor_of(app).get(f"/message?id={job_id}")
        assert json.loads(stored.payload)["$base64"] in text_of(page)
        assert app.jobs.search({"product": "teapot"}).unreadable > 0

        command("replay", job_id, "--subscriber", "warehouse", "--yes")
        wait_for(lambda: shop.products, _PATIENCE_SECONDS, "the replayed job")
        assert OutboxOperations(app.store).resend(since=started_at, allow_repeats=True) == 0
        assert app.store.find(job_id).message == stored

    assert app.store.purge(older_than=dt.timedelta()) == 1
    history = ("history", "show", "packed.ordered", "o-1", "--json")
    assert json.dumps(stored.payload.decode()) in command(*history)
    app.history.erase("packed.ordered", "o-1", by="ann", reason="request 1")
    assert "$base64" not in command(*history)
    assert shop.products == ["tea\0pot"]


def test_a_json_job_runs_again_after_the_format_has_changed(engine):
    with Shop(engine, OrjsonEventSerializer(_registry())).app as app:
        job_id = app.execute(order, "o-1", None)
        app.wait_until_idle()
    shop = Shop(engine)

    with shop.app as app:
        app.jobs.run_again(job_id, by="ann")
        app.wait_until_idle()

    assert shop.products == ["tea\0pot"]


def test_change_data_capture_rejects_binary_output(engine):
    app = Shop(engine, broker=broker("kafka").url, topic="shop", mode="cdc").app

    with pytest.raises(EventSerializationError, match=r"MessagePackSerializer .* data capture"):
        app.outbox.encoding.encode(Ordered(product="teapot"), aggregate_type="job")


def test_the_search_finds_a_field_in_an_envelope(engine):
    class EnvelopeSerializer(OrjsonEventSerializer):
        def serialize(self, event):
            return b'{"data":' + super().serialize(event) + b"}"

        def deserialize(self, payload, **names):
            return super().deserialize(json.dumps(json.loads(payload)["data"]).encode(), **names)

    with Shop(engine, EnvelopeSerializer(_registry())).app as app:
        job_ids = [app.execute(order, key, None) for key in ("o-1", "o-2")]
        app.wait_until_idle()

    for name in ("aggregate_id", "data.aggregate_id"):
        assert [job.message_id for job in app.jobs.search({name: "o-2"}).jobs] == job_ids[1:]


def test_a_binary_dead_letter_of_a_broker_is_printed_without_control_characters(capsys):
    letter = dead_letter_of("1-0", {}, EVERY_BYTE + b"<b>", topic="shop", details={})

    print_letter(letter)
    page_text = str(console_text.payload(letter.payload).html)

    for text in (capsys.readouterr().out, page_text):
        assert "\\xff" in text
        assert text.replace("\n", "").replace("\t", "").isprintable()
    assert "<b>" not in page_text
