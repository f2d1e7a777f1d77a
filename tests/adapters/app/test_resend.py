"""What ``resend`` refuses and reports, given the rows that purges have left."""

import datetime as dt
import json
import re

import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.outbox_claim import STORED_RECEIPT
from pragmatic_ddd.testing.messages import A_MINUTE, a_message, delivered
from pragmatic_ddd_cli import main
from pragmatic_ddd_sqlalchemy.operations import OutboxOperations
from tests.adapters.app.shop import Paid, Shipped, an_app
from tests.support.databases import EVERY_DATABASE, own_database

on_every_database = pytest.mark.parametrize("engine", EVERY_DATABASE, indirect=True)


@pytest.fixture
def engine(request, tmp_path):
    with own_database(getattr(request, "param", "sqlite"), tmp_path) as url:
        engine = sa.create_engine(url, poolclass=sa.NullPool)
        yield engine
        engine.dispose()


def days_ago(days):
    return dt.datetime.now(dt.UTC) - dt.timedelta(days=days)


class Service:
    """An application that is not running, whose rows a test writes directly."""

    def __init__(self, engine, *, has_subscriber=True, **arguments):
        self.metadata = sa.MetaData()
        self.app = an_app(engine, metadata=self.metadata, **arguments)
        self.metadata.create_all(engine)
        if has_subscriber:
            self.insert("durable_subscription")

    def insert(self, table_name, **values):
        table = self.metadata.tables[table_name]
        blanks = {int: 0, str: "", dt.datetime: days_ago(0)}
        values = {
            "consumer_group": "shop",
            "subscriber": "billing",
            "event_type": Paid.event_type,
        } | values
        row = {
            column.name: values.get(column.name, blanks[column.type.python_type])
            for column in table.c
            if column.name != "id"
        }
        with self.app.engine.begin() as connection:
            connection.execute(table.insert(), row)

    def sent(self, message_id, days, **changes):
        store = self.app.store
        store.store([a_message(message_id, of=message_id)])
        store.mark_sent(delivered(*store.claim_pending(batch_size=1, lease=A_MINUTE)))
        moment = days_ago(days)
        values = {"event_type": Paid.event_type, "created_at": moment, "sent_at": moment} | changes
        update = store.table.update().where(store.table.c.message_id == message_id)
        with self.app.engine.begin() as connection:
            connection.execute(update.values(values))

    def handled(self, message_id, days, status="DONE", **values):
        values |= {"message_id": message_id, "status": status, "status_at": days_ago(days)}
        self.insert("durable_delivery", **values)

    def resend(self, days=100, **options):
        return self.app.operations.resend(since=days_ago(days), **options)


@on_every_database
def test_a_refusal_changes_nothing_and_names_a_start_that_is_safe(engine, caplog):
    service = Service(engine, settings={"durable.retention": "2d"}, archive=True)
    service.sent("before the range", 200)
    service.sent("archived", 50)
    service.sent("skipped", 50, status="SKIPPED")
    service.app.store.purge(older_than=dt.timedelta(days=10))
    service.sent("purged", 3)
    service.handled("purged", 1, subscriber="another")
    service.handled("purged", 1, consumer_group="another")
    service.sent("lost by the broker", 1)

    with pytest.raises(ConfigurationError, match=r"1 event .*retention, now 2 days") as error:
        service.resend()

    assert service.app.store.backlog().pending == 0
    safe_since = dt.datetime.fromisoformat(re.search(r"since (\S+);", str(error.value))[1])
    assert service.app.operations.resend(since=safe_since) == 1
    assert not caplog.records
    assert service.resend(allow_repeats=True) == 1
    assert "a second time" in caplog.text
    assert "1 event of this range in the archive" in caplog.text


def test_old_events_that_no_subscriber_would_repeat_are_resent(engine):
    service = Service(engine)
    service.sent("unsubscribed", 20, event_type=Shipped.event_type)
    service.sent("dead letter", 20)
    service.handled("dead letter", 20, "FAILED")
    service.sent("handled late", 20)
    service.handled("handled late", 1)

    assert service.resend() == 3


def test_a_row_that_is_about_to_be_purged_does_not_count(engine):
    service = Service(engine)
    service.sent("expiring", 6.999)
    service.handled("expiring", 6.999)

    with pytest.raises(ConfigurationError, match="allow_repeats"):
        service.resend()


@pytest.mark.parametrize("key", ["durable.retention", "outbox.retention"])
def test_a_longer_retention_counts_once_an_older_delivery_proves_it(engine, key):
    service = Service(engine, settings={key: "30d"})
    service.sent("purged or lost", 10)
    with pytest.raises(ConfigurationError, match=r"shorter before.*allow_repeats"):
        service.resend()

    service.handled("older", 11)
    assert service.resend() == 1


@pytest.mark.parametrize("mode", ["relay", "cdc"])
def test_an_earlier_resend_does_not_make_an_event_recent(engine, mode):
    service = Service(engine)
    if mode == "relay":
        service.sent("resent", 1, created_at=days_ago(8))
    else:
        service.sent("018cc251-f400-7000-8000-000000000000", 1, receipt="cdc")  # from 2024

    with pytest.raises(ConfigurationError, match="allow_repeats"):
        service.resend(days=2)


def test_consumers_in_other_databases_cause_only_a_warning(engine, caplog):
    service = Service(engine, has_subscriber=False)
    service.sent("old", 8)
    service.sent("recent", 6)

    assert OutboxOperations(service.app.store).resend(since=days_ago(9)) == 2
    assert "1 event older than 7 days" in caplog.text


@pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")
def test_the_command_checks_with_only_a_url(engine, capsys):
    service = Service(engine, archive=True)
    service.sent("archived", 4)
    service.app.store.purge(older_than=A_MINUTE)
    service.sent("purged", 3)
    service.handled("remembered", 2)
    service.sent("lost by the broker", 1)

    def resend(options):
        code = main(["resend", "--database", str(engine.url), "--json", *options.split()])
        return code, capsys.readouterr()

    code, output = resend("--since 5d --yes")
    assert code == 2
    assert re.search(r"may handle 1 event .* pass --allow-repeats", output.err)

    _, output = resend("--since 5d --dry-run --allow-repeats")
    assert json.loads(output.out)["archived"] == 1
    assert "warning: not resent: 1 event" in output.err

    _, output = resend("--since 2d --yes")
    assert json.loads(output.out)["changed"] == 1


@on_every_database
def test_a_deleted_local_job_is_left_out_but_not_an_event_from_before_the_broker(engine, capsys):
    service = Service(engine, has_subscriber=False)
    job = {"event_type": "shop.reset", "aggregate_type": "shop.reset", "aggregate_version": None}
    service.sent("event", 1, receipt=STORED_RECEIPT, aggregate_version=None)
    service.sent("local", 1, receipt=STORED_RECEIPT, **job)
    service.sent("command", 1, **job)
    url = engine.url.render_as_string(hide_password=False)
    since = days_ago(2).isoformat()

    assert main(["resend", "--since", since, "--dry-run", "--json", "--database", url]) == 0
    assert json.loads(capsys.readouterr().out)["matched"] == 2
    assert service.resend() == 2
    assert service.app.store.find("local").status == "SENT"
