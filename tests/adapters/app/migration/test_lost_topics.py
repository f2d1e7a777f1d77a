"""The migration refuses to end the delivery of other services' events silently."""

import datetime as dt

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd.domain.identifiers import derived_uuid7_text
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd_app.migration import heartbeats
from pragmatic_ddd_sqlalchemy import durable_tables
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.deliveries.transactions import DeliveryTransactions
from pragmatic_ddd_sqlalchemy.tables import UNCONFIRMED_AT
from tests.adapters.app.migration.former_service import FormerService, Mail, Paid, Step, a_message
from tests.support.databases import EVERY_DATABASE, own_database
from tests.support.durable.service import change

pytestmark = pytest.mark.service("redis")

SUBSCRIBERS = ("steps", "mails", "payments")
HOUR = dt.timedelta(hours=1)


@pytest.fixture
def service(request, tmp_path, monkeypatch):
    monkeypatch.setattr(heartbeats, "QUIET_PERIOD", dt.timedelta())
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        service = FormerService("redis", sa.create_engine(url, poolclass=sa.NullPool))
        service.install(SUBSCRIBERS, has_sent=False)
        yield service


def receive(service, *messages):
    """Store deliveries as a consumer of the service's topic does."""
    tables = durable_tables(sa.MetaData())
    transactions = DeliveryTransactions(service.store.engine, tables, HOUR)
    events = [ReceivedEvent(message=message, topic=service.topic) for message in messages]
    SqlAlchemyDeliveryStore(transactions, tables, service.group, HOUR).store(events)
    transactions.close()


def created(message, ago):
    event_id = derived_uuid7_text(dt.datetime.now(dt.UTC) - ago, message.message_id)
    return attrs.evolve(message, message_id=event_id)


@pytest.mark.parametrize("service", EVERY_DATABASE, indirect=True)
def test_a_subscriber_of_another_service_must_name_the_shared_topic(service):
    own = a_message(Step, 1)
    service.store_as_sent(own)
    receive(service, own, a_message(Paid, 1, "payment"))

    with pytest.raises(ConfigurationError) as caught:
        service.application(SUBSCRIBERS).migrate()
    service.application(SUBSCRIBERS, named=["payments"]).migrate()

    assert "subscriber 'payments' has received" in str(caught.value)
    assert f"add topic='{service.topic}'" in str(caught.value)
    assert "'steps'" not in str(caught.value)


@pytest.mark.parametrize("message", [a_message(Paid, 1, "payment"), a_message(Mail, 1)])
def test_it_is_found_with_an_empty_outbox_and_can_be_dropped(service, message):
    receive(service, message)
    app = service.application(SUBSCRIBERS)

    with pytest.raises(ConfigurationError, match=f"--drop-topic {service.topic}"):
        app.migrate()
    app.migrate(drop_topics=[service.topic])


def test_a_job_is_found_although_it_is_older_than_the_remaining_rows(service):
    service.store_as_sent(a_message(Step, 1), a_message(Step, 2))
    service.execute("DELETE FROM outbox_message WHERE id = 1")
    receive(service, created(a_message(Mail, 1), ago=HOUR))

    with pytest.raises(ConfigurationError, match="subscriber 'mails' has received"):
        service.application(SUBSCRIBERS).migrate()


def test_a_row_that_a_connector_has_not_confirmed_is_no_sign_of_a_purge(service):
    service.store_as_sent(a_message(Step, 1), a_message(Step, 2))
    service.execute("DELETE FROM outbox_message WHERE id = 1")
    change(service.engine, service.store.table, sent_at=UNCONFIRMED_AT)
    receive(service, a_message(Step, 3))

    with pytest.raises(ConfigurationError, match="subscriber 'steps' has received"):
        service.application(SUBSCRIBERS).migrate()


def test_an_outbox_that_a_short_retention_has_emptied_is_accepted(service):
    receive(service, *(created(a_message(kind, 1), ago=HOUR) for kind in (Step, Mail)))

    with pytest.raises(ConfigurationError, match="has received"):
        service.application(SUBSCRIBERS).migrate()
    service.application(SUBSCRIBERS, settings={"outbox.retention": "30min"}).migrate()

    with service.application(SUBSCRIBERS) as app:
        assert app.wait_until_idle()
    assert (service.handled["steps"], service.handled["mails"]) == ([1], [1])


def test_the_events_of_another_shard_are_found(service):
    service.store_as_sent(a_message(Step, 1), a_message(Step, 2), ago=HOUR)
    service.execute("DELETE FROM outbox_message WHERE id = 1")
    receive(service, a_message(Step, 3))

    with pytest.raises(ConfigurationError, match="subscriber 'steps' has received"):
        service.application(SUBSCRIBERS).migrate()


def test_own_events_whose_rows_were_purged_are_accepted(service):
    expired = created(a_message(Step, 1, "no longer mapped"), ago=dt.timedelta(days=8))
    purged_early = [created(a_message(kind, 2), ago=HOUR) for kind in (Step, Mail)]
    latest = a_message(Step, 3)
    service.store_as_sent(expired, *purged_early, latest, a_message(Mail, 3))
    service.execute("DELETE FROM outbox_message WHERE id < 4")
    receive(service, latest, expired, *purged_early)

    service.application(SUBSCRIBERS).migrate()

    with service.application(SUBSCRIBERS) as app:
        assert app.wait_until_idle()
    assert sorted(service.handled["steps"]) == [1, 2, 3]
