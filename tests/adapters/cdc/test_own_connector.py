"""The connector of an application, on real databases, Kafka and Kafka Connect."""

import contextlib

import attrs
import pytest

from pragmatic_ddd_cdc import CdcError
from tests.adapters.cdc.service import Changed, Invoice, Mail, Service, Ship, changes, commit, mails
from tests.support.shops.kafka import eventually

pytestmark = [pytest.mark.slow, pytest.mark.service("kafka"), pytest.mark.timeout(600)]
on_postgresql = pytest.mark.parametrize("database", ["postgresql"])


@pytest.fixture
def service(outbox):
    outbox.create_topics()
    settings = {"cdc.connect-url": outbox.connect_url, "cdc.database-user": f"{outbox.name}_cdc"}
    with contextlib.closing(Service(outbox.store.engine, outbox.name, settings)) as service:
        yield service


def apply(connector):
    action = connector.apply()
    eventually(lambda: connector.status().is_ready, connector.status, seconds=120)
    return action


def wait_until_confirmed(app):
    eventually(lambda: not app.store.cdc.waiting_ids(), app.cdc.status, seconds=120)


def marks(records):
    """Return the name and the mark of each record."""
    found = [dict(record.headers) for record in records]
    assert not any("outbox-unsent" in headers for headers in found)
    return [(headers["ce_type"].decode(), headers.get("ce_storedfor")) for headers in found]


@pytest.mark.parametrize("mode", ["switching", "cdc"])
@pytest.mark.parametrize("read_back", [True, False])
def test_jobs_stay_local_and_events_are_marked_and_stored(service, outbox, mode, read_back, caplog):
    service.settings |= {"cdc.read-back": read_back, "cdc.extract-headers": read_back}
    later_release = service.app(mode, jobs=[Mail, Invoice])
    commit(later_release, *changes(1), *mails(1), Invoice(step=1), Ship(step=1))
    apply(service.app(mode).cdc)  # its snapshot reads these

    with later_release as app:
        commit(app, *changes(2), *mails(2), Invoice(step=2), Ship(step=2))
        wait_until_confirmed(app)
        assert [service.steps(kind, 2) for kind in (Changed, Mail, Invoice)] == [[1, 2]] * 3
        assert app.store.backlog().failed == 0

    assert marks(outbox.records()) == [(Changed.event_type, f"shop {outbox.name}".encode())] * 2
    assert marks(outbox.records(".out")) == [(Ship.event_type, None)] * 2
    assert "skipped" not in caplog.text.replace("one that it skips", "")


@on_postgresql
def test_a_topic_in_formats_gets_no_mark(service, outbox):
    app = service.app()
    own = attrs.evolve(app.cdc._service, foreign_topics=[outbox.name])
    apply(attrs.evolve(app.cdc, _service=own))

    commit(app, *changes(1))

    eventually(outbox.records, seconds=60)
    assert marks(outbox.records()) == [(Changed.event_type, None)]


@on_postgresql
def test_a_command_that_the_connector_does_not_know_can_be_replayed(service, outbox):
    app = service.app(settings={"cdc.read-back": False})
    own = attrs.evolve(app.cdc._service, published=[Changed.event_type])
    apply(attrs.evolve(app.cdc, _service=own))
    command = Ship(step=1)

    with app:
        commit(app, command)
        eventually(lambda: app.store.backlog().failed, seconds=60)
        assert apply(app.cdc) == "updated"
        app.store.replay([command.event_id])
        wait_until_confirmed(app)

    assert set(marks(outbox.records(".out"))) == {(Ship.event_type, None)}


@on_postgresql
def test_a_connector_that_publishes_jobs_is_reported_and_replaced(service, outbox):
    app = service.app()
    by_hand = attrs.evolve(app.cdc, _service=None)
    apply(by_hand)
    outbox.stop()
    commit(app, *changes(1), *mails(1))
    # As an earlier release has stored the job.
    outbox.sql("UPDATE outbox_message SET status = 'SENT', sent_at = '9999-01-01 00:00 UTC'")
    assert any("publishes local jobs" in found.problem for found in app.cdc.status().problems)

    assert apply(app.cdc) == "reset"

    with app:
        commit(app, *changes(2), *mails(2))
        wait_until_confirmed(app)
        assert (service.steps(Changed, 2), service.steps(Mail, 2)) == ([1, 2], [1, 2])
    assert [name for name, _ in marks(outbox.records())] == [Changed.event_type] * 2
    with contextlib.closing(by_hand), pytest.raises(CdcError, match="an Application owns"):
        by_hand.apply()
