"""The serializer of the guide to encryption, with timers, read models, the tools and new keys."""

import datetime as dt

import pytest
import sqlalchemy as sa
from cryptography.fernet import Fernet
from sqlalchemy import orm

from pragmatic_ddd.errors import EventDeserializationError
from pragmatic_ddd_app import Application, DomainEvent, Retry, Router, enqueue
from pragmatic_ddd_orjson import EventTypeRegistry
from tests.support.console_visitor import visitor_of
from tests.support.waiting import wait_for

_OLD_KEY = Fernet.generate_key().decode()
_NEW_KEY = Fernet.generate_key().decode()
_EMAIL = "ann@example.com"
_PATIENCE_SECONDS = 60


class Registered(DomainEvent, name="encrypted.registered"):
    email: str


class Service:
    """Creates applications with different keys on one database."""

    def __init__(self, serializer_class):
        self.serializer_class = serializer_class
        self.engine = sa.create_engine("sqlite:///customers.db", poolclass=sa.NullPool)
        self.emails = []

    def create(self, keys, *routers, **options):
        if keys:
            options["serializer"] = self.serializer_class(EventTypeRegistry(Registered), keys)
        metadata = sa.MetaData()
        app = Application.service(
            "customers",
            self.engine,
            metadata=metadata,
            events=[Registered],
            routers=routers,
            archive=True,
            **options,
        )
        app.subscriber("mail", event_type=Registered)(lambda event: self.emails.append(event.email))
        metadata.create_all(self.engine)
        return app

    def register(self, keys, customer, *, after=None):
        app = self.create(keys, roles=[])
        event = Registered(aggregate_id=customer, email=_EMAIL)
        with app, app.session() as session, session.begin():
            recorder = app.outbox.recorder(session)
            if after is None:
                recorder.record("customer", customer, event)
            else:
                recorder.schedule_event("customer", customer, event, name="later", after=after)
        return event

    def wait_for_emails(self, count):
        wait_for(lambda: len(self.emails) >= count, _PATIENCE_SECONDS, "the emails")
        assert self.emails == [_EMAIL] * count

    def dump(self):
        tables = sa.MetaData()
        tables.reflect(self.engine)
        with self.engine.connect() as connection:
            return str(
                [connection.execute(table.select()).all() for table in tables.tables.values()]
            )


@pytest.fixture
def service(import_guide):
    return Service(import_guide("personal-data", "Encrypt payloads").EncryptingSerializer)


def test_events_timers_and_deliveries_hold_no_clear_text(service):
    service.register([_OLD_KEY], "customer-1")
    service.register([_OLD_KEY], "customer-2", after=dt.timedelta())
    assert _EMAIL not in service.dump()

    with service.create([_OLD_KEY]):
        service.wait_for_emails(2)

    assert _EMAIL not in service.dump()
    assert "customer-1" in service.dump()


def test_a_read_model_reads_clear_events_and_those_of_both_keys(service):
    service.register([], "customer-1")
    service.register([_OLD_KEY], "customer-2")
    service.register([_NEW_KEY, _OLD_KEY], "customer-3")
    with service.create([_OLD_KEY, _NEW_KEY]):
        service.wait_for_emails(3)
    addresses = sa.Table("addresses", sa.MetaData(), sa.Column("email", sa.Text))
    addresses.create(service.engine)
    router = Router()

    @router.read_model("addresses", tables=[addresses])
    def project(event: Registered, session: orm.Session) -> None:
        session.execute(addresses.insert().values(email=event.email))

    def projected():
        with service.engine.connect() as connection:
            return connection.scalars(addresses.select()).all()

    with service.create([_NEW_KEY, _OLD_KEY], router):
        wait_for(lambda: len(projected()) == 3, _PATIENCE_SECONDS, "the read model")

    assert projected() == [_EMAIL] * 3


def test_doctor_reports_a_missing_key(service):
    service.register([_OLD_KEY], "customer-1")
    service.register([_OLD_KEY], "customer-2", after=dt.timedelta(days=1))

    def findings(keys):
        return str(service.create(keys).diagnose())

    assert findings([_NEW_KEY]).count("no key decrypts it") == 2
    assert "no key decrypts it" not in findings([_NEW_KEY, _OLD_KEY])


def test_doctor_advises_checking_the_keys_before_changing_or_dropping_events(service):
    service.register([_OLD_KEY], "customer-1")
    with service.create([_NEW_KEY]) as app:
        wait_for(app.subscribers.with_dead_letters, _PATIENCE_SECONDS, "the dead letter")
    service.register([_OLD_KEY], "customer-2")
    service.register([_OLD_KEY], "customer-3", after=dt.timedelta(days=1))

    findings = service.create([_NEW_KEY]).diagnose()

    fixes = [finding.fix for finding in findings if finding.problem.startswith("cannot ")]
    assert len(fixes) == 3  # the unsent event, the timer and the dead letter
    for fix in fixes:
        assert fix.startswith("check your serializer's configuration, such as its keys;")


def test_nothing_is_lost_while_a_key_is_missing(service):
    service.register([_OLD_KEY], "customer-1")
    service.register([_OLD_KEY], "customer-2", after=dt.timedelta())
    with service.create([_NEW_KEY]) as app:
        wait_for(app.subscribers.with_dead_letters, _PATIENCE_SECONDS, "the dead letter")
        wait_for(lambda: "no key" in str(app.timers.search()), _PATIENCE_SECONDS, "the timer")

    mail = app.subscribers.named("mail")
    mail.replay(mail.dead_letter_ids())
    with service.create([_NEW_KEY, _OLD_KEY]):
        service.wait_for_emails(2)


def test_the_console_shows_the_ciphertext(service):
    event = service.register([_OLD_KEY], "customer-1")
    visitor = visitor_of(service.create([_OLD_KEY]))

    page = visitor.get("/message", params={"id": event.event_id}).text

    assert "gAAAA" in page
    assert _EMAIL not in page


@pytest.mark.parametrize("payload", [b'{"$fernet": 1}', b'{"$fernet": "', b'["$fernet"]', b"\xff"])
def test_a_damaged_payload_raises_the_error_of_the_port(service, payload):
    serializer = service.serializer_class(EventTypeRegistry(Registered), [_OLD_KEY])

    with pytest.raises(EventDeserializationError):
        serializer.deserialize(payload, event_type=Registered.event_type, event_version=1)


def test_a_failed_statement_of_a_handler_stores_no_clear_text(import_guide):
    shop = import_guide("personal-data", "Encrypt payloads")
    app = Application.service(
        "shop",
        shop.engine,
        metadata=shop.metadata,
        events=[shop.SendWelcome],
        serializer=shop.serializer,
    )

    @app.subscriber("newsletter", event_type=shop.SendWelcome, retry=Retry(attempts=1))
    def subscribe(job, session: orm.Session) -> None:
        session.execute(sa.text("INSERT INTO missing VALUES (:email)"), {"email": job.email})

    with app:
        with app.session() as session, session.begin():
            enqueue(session, shop.SendWelcome(email=_EMAIL))
        wait_for(app.subscribers.with_dead_letters, _PATIENCE_SECONDS, "the dead letter")
    with shop.engine.connect() as connection:
        deliveries = str(connection.exec_driver_sql("SELECT * FROM durable_delivery").all())
    shop.engine.dispose()

    assert "no such table" in deliveries
    assert _EMAIL not in deliveries
