"""Cancelling jobs in timers, in the outbox and in deliveries, also while they move."""

import datetime as dt
import json
import shlex
import threading
import time

import attrs
import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import SubscriptionError
from pragmatic_ddd.ports.consumer import ReceivedEvent
from pragmatic_ddd.ports.deliveries import Registration
from pragmatic_ddd.ports.outbox_message import Delivered, FailedTry, OutboxMode
from pragmatic_ddd.ports.timers import TICK_AGGREGATE_TYPE, TimerKind
from pragmatic_ddd_app import Job, Retry, Router, enqueue
from pragmatic_ddd_sqlalchemy.deliveries.changes import DeliveryChanges
from pragmatic_ddd_sqlalchemy.deliveries.store import SqlAlchemyDeliveryStore
from pragmatic_ddd_sqlalchemy.operations import (
    MessageFilter,
    SubscriberOperations,
    TimerFilter,
    subscriber_operations,
)
from pragmatic_ddd_sqlalchemy.operations.jobs import cancel as cancel_module
from pragmatic_ddd_sqlalchemy.operations.jobs.cancel import JobCancellation
from pragmatic_ddd_sqlalchemy.tables import CDC_RECEIPT, UNCONFIRMED_AT
from pragmatic_ddd_sqlalchemy.timers.firing import TimerFiring
from tests.adapters.sqlalchemy.operations.moving.test_moves import slow_on_servers
from tests.support.databases import user_with
from tests.support.durable.service import (
    GROUP,
    HOUR,
    PATIENCE,
    TABLES,
    Step,
    an_app,
    change,
    on_every_database,
    on_postgresql,
    on_servers,
    publish,
    rows,
)
from tests.support.durable.store_steps import claim, finish
from tests.support.waiting import eventually

WHY = {"by": "ops", "reason": "mistake"}
NEWSLETTERS = MessageFilter(event_type="cancel.newsletter")
PAST = dt.datetime.now(dt.UTC) - HOUR


class Newsletter(Job, name="cancel.newsletter"):
    label: str = ""


class Receipt(Job, name="cancel.receipt"):
    label: str = ""


class Ping(DomainEvent, name="ping"):
    """Has the name of its aggregate, as a job does."""


class Service:
    """An application that is not running. A test can play its relay and its worker."""

    def __init__(self, engine, transactions):
        self.ran = []
        self.may_return = threading.Event()
        self.router = Router()

        @self.router.subscriber("mail", retry=Retry(attempts=1))
        def mail(job: Newsletter | Receipt) -> None:
            self.ran.append(job.label)
            if job.label == "bad":
                raise ValueError("no such address")
            if job.label == "slow":
                self.may_return.wait(PATIENCE.total_seconds())

        @self.router.subscriber("audit", depends_on=["mail"])
        def audit(job: Receipt) -> None:
            self.ran.append(f"audit {job.label}")

        settings = {"durable.poll-interval": "50ms", "durable.served-elsewhere": "billing"}
        self.app = an_app(engine, settings, routers=[self.router], events=[Step, Ping])
        self.engine = engine
        self.url = engine.url.render_as_string(hide_password=False)
        self.deliveries = SqlAlchemyDeliveryStore(transactions, TABLES, GROUP, HOUR)

    def enqueue(self, *jobs, **schedule):
        with self.app.session() as session, session.begin():
            return [enqueue(session, job, **schedule) for job in jobs]

    def claim(self):
        return self.app.store.claim_pending(batch_size=100, lease=HOUR)

    def send_to_broker(self, claimed):
        self.app.store.mark_sent([Delivered(claimed=row, receipt="offset 1") for row in claimed])

    def consume(self, claimed):
        self.deliveries.store([ReceivedEvent(message=row.message) for row in claimed])

    def relay(self, claimed=None):
        claimed = claimed or self.claim()
        self.consume(claimed)
        self.send_to_broker(claimed)

    def stop_serving(self):
        change(self.engine, TABLES.subscriptions, served_at=PAST)

    def run(self):
        """Let everything run that is left, and return the labels."""
        change(self.engine, TABLES.timers, due_at=PAST, fire_at=PAST)
        with self.app:
            assert self.app.wait_until_idle(PATIENCE)
        return sorted(self.ran)


@pytest.fixture
def service(new_engine, transactions, monkeypatch):
    monkeypatch.setattr(cancel_module, "_QUIET_SECONDS", 0.0)
    monkeypatch.setattr(cancel_module, "_POLL_SECONDS", 0.01)
    monkeypatch.setattr(subscriber_operations, "_INTAKE_SECONDS", 0.0)
    service = Service(new_engine(), transactions)
    yield service
    service.app.store.close()


def after_first_batch(step):
    """Return an ``on_progress`` that lets another process act once."""
    steps = [step]
    return lambda _: steps and steps.pop()()


@on_every_database
def test_jobs_are_cancelled_at_every_stage_without_a_worker(service):
    with service.app:
        ids = service.enqueue(Newsletter(label="bad"))
        assert service.app.wait_until_idle(PATIENCE)
    ids += service.enqueue(Newsletter(label="stored"))
    service.relay()
    ids += service.enqueue(Newsletter(label="unsent"))
    ids += service.enqueue(Newsletter(label="scheduled"), after=HOUR)
    service.enqueue(Receipt(label="other"))
    progress = []

    dry_run = service.app.jobs.cancel(NEWSLETTERS, **WHY, dry_run=True)
    report = service.app.jobs.cancel(NEWSLETTERS, **WHY, on_progress=progress.append)

    assert sorted(dry_run.matched) == sorted(report.cancelled) == sorted(ids)
    assert (dry_run.cancelled, report.left, report.in_doubt, sum(progress)) == ((), {}, (), 4)
    assert service.app.store.find(ids[2]).last_error == "skipped by ops: mistake"
    mail = service.app.subscribers.named("mail")
    assert mail.find(ids[1]).last_error == "skipped by ops: mistake"
    assert service.run() == ["audit other", "bad", "other"]


@slow_on_servers
@pytest.mark.parametrize("key", [{}, {"aggregate_id": "key"}], ids=["no key", "key"])
def test_the_id_of_a_delayed_job_finds_and_cancels_it_at_every_stage(service, key):
    def fire(label):
        [job_id] = service.enqueue(Newsletter(label=label, **key), after=HOUR)
        assert service.app.jobs.find(job_id).outcome == "scheduled"
        change(service.engine, TABLES.timers, due_at=PAST, fire_at=PAST)
        firing = TimerFiring(
            timers=service.app.outbox.timers,
            decode=service.app.outbox.encoding.decode,
            event_types=[Newsletter.event_type],
        )
        with service.app.session() as session, session.begin():
            assert firing.fire(session.connection(), TimerKind.EVENT).fired
        assert service.app.jobs.find(job_id).outcome == "waiting"
        return job_id

    done = fire("done")
    service.run()
    delivered = fire("delivered")
    claimed = service.claim()
    service.send_to_broker(claimed)
    assert service.app.jobs.find(delivered).outcome == "published"
    service.consume(claimed)
    unsent = fire("unsent")
    [scheduled] = service.enqueue(Newsletter(label="scheduled", **key), after=HOUR)

    report = service.app.jobs.cancel([done, delivered, unsent, scheduled], **WHY)

    assert set(report.cancelled) == {delivered, unsent, scheduled}
    assert service.app.jobs.find(done).outcome == "done"
    assert service.run() == ["done"]


def test_each_scheduling_of_one_object_has_its_own_id(service):
    without_key = Newsletter()
    with_key = Newsletter(aggregate_id="key")
    event_ids = [without_key.event_id, with_key.event_id]

    ids = service.enqueue(without_key, without_key, with_key, after=HOUR)
    ids += service.enqueue(without_key, with_key, at=PAST)

    assert len({*ids, *event_ids}) == 7
    assert [without_key.event_id, with_key.event_id] == event_ids
    replaced = ids[2]
    assert set(service.app.jobs.find_all(ids)) == set(ids) - {replaced}


def test_a_handler_that_enqueues_its_job_again_gets_the_id_of_the_copy(new_engine):
    app = an_app(new_engine(), events=[Newsletter])
    handled = []
    returned = []

    @app.subscriber("mail")
    def mail(job: Newsletter, session: Session) -> None:
        handled.append(job.event_id)
        if len(handled) == 1:
            returned.append(enqueue(session, job))

    with app:
        with app.session() as session, session.begin():
            returned.append(enqueue(session, Newsletter(), at=PAST))
        eventually(lambda: len(handled) == 2)
    assert handled == returned


def test_jobs_that_are_enqueued_after_the_selection_are_kept(service):
    [replaced] = service.enqueue(Newsletter(aggregate_id="key", label="old"), after=HOUR)
    cancellation = service.app.jobs._cancellation()
    cancellation.select(NEWSLETTERS)
    service.enqueue(Newsletter(aggregate_id="key", label="replacement"), after=HOUR)
    service.enqueue(Newsletter(label="later"))

    report = cancellation.run(**WHY)

    assert (report.cancelled, report.left) == ((), {replaced: "replaced"})
    assert service.run() == ["later", "replacement"]


@on_every_database
def test_a_job_that_a_relay_holds_is_followed_into_its_delivery(service):
    ids = service.enqueue(Newsletter())
    claimed = service.claim()

    held = service.app.jobs.cancel(ids, **WHY, timeout=dt.timedelta())
    relay = after_first_batch(lambda: service.relay(claimed))
    followed = service.app.jobs.cancel(ids, **WHY, on_progress=relay)

    assert held.left == {ids[0]: "publishing"}
    assert followed.cancelled == tuple(ids)
    assert service.run() == []


@on_every_database
def test_the_job_of_a_dead_relay_is_cancelled_once_its_lease_has_expired(service):
    ids = service.enqueue(Newsletter())
    claimed = service.claim()
    change(service.engine, service.app.store.table, due_at=PAST)

    report = service.app.jobs.cancel(ids, **WHY)
    service.send_to_broker(claimed)

    assert report.cancelled == report.in_doubt == tuple(ids)
    assert service.app.store.find(ids[0]).status == "SKIPPED"


@on_servers
def test_a_timer_that_is_firing_is_not_reported_as_cancelled(service):
    ids = service.enqueue(Newsletter(), after=HOUR)

    with service.engine.begin() as connection:
        connection.execute(sa.select(TABLES.timers).with_for_update())
        report = service.app.jobs.cancel(ids, **WHY, timeout=dt.timedelta())

    assert (report.cancelled, report.left) == ((), {ids[0]: "publishing"})


@on_every_database
def test_cancelling_a_dead_letter_of_the_outbox_releases_its_key(service):
    [dead] = service.enqueue(Newsletter(aggregate_id="key", label="dead"))
    [claimed] = service.claim()
    [later] = service.enqueue(Newsletter(aggregate_id="key", label="later"))
    service.app.store.mark_failed([FailedTry(claimed=claimed, error="too large")])

    assert service.app.jobs.cancel([dead], **WHY).cancelled == (dead,)

    assert [row.message.message_id for row in service.claim()] == [later]


def test_a_claimed_delivery_is_cancelled_only_if_its_worker_releases_it(service):
    running, released, finished = service.enqueue(Newsletter(), Newsletter(), Newsletter())
    service.relay()
    claimed = claim(service.deliveries, "mail", event_type=Newsletter.event_type)
    queues = {queue.deliveries[0].message.message_id: queue for queue in claimed}

    def work():
        service.deliveries.release([queues[released]])
        finish(service.deliveries, [queues[finished]])

    report = service.app.jobs.cancel(NEWSLETTERS, **WHY, on_progress=after_first_batch(work))

    assert report.cancelled == (released,)
    assert report.left == {running: "running", finished: "finished"}
    service.deliveries.renew([queues[running]])
    assert not queues[running].is_revoked


def test_a_job_is_reported_if_one_subscriber_finishes_it_after_the_selection(service):
    earlier, later = service.enqueue(Receipt(), Receipt())
    service.relay()
    claimed = claim(service.deliveries, "mail", event_type=Receipt.event_type)
    queues = {queue.deliveries[0].message.message_id: queue for queue in claimed}
    finish(service.deliveries, [queues[earlier]])
    cancellation = service.app.jobs._cancellation()
    cancellation.select(MessageFilter())
    finish(service.deliveries, [queues[later]])

    report = cancellation.run(**WHY)

    assert (report.cancelled, report.left) == ((earlier,), {later: "partly_finished"})


def test_a_batch_of_jobs_without_keys_takes_no_statement_for_each(service):
    service.enqueue(*(Newsletter() for _ in range(100)))
    service.relay()
    queries = []

    def record(_connection, _cursor, statement, *_):
        queries.append(statement)

    sa.event.listen(sa.Engine, "before_cursor_execute", record)
    try:
        assert len(service.app.jobs.cancel(NEWSLETTERS, **WHY).cancelled) == 100
    finally:
        sa.event.remove(sa.Engine, "before_cursor_execute", record)

    assert 0 < len(queries) < 100
    assert rows(service.engine, "SELECT * FROM durable_queue") == []


def test_a_cancellation_releases_no_job_that_it_has_yet_to_cancel(service, monkeypatch):
    first, second = service.enqueue(Receipt(aggregate_id="key"), Receipt(aggregate_id="key"))
    service.relay()
    order = []
    skip = DeliveryChanges.skip_unclaimed

    def recording(changes, note, deliveries):
        order.extend((row["message_id"], changes._name) for row in deliveries)
        return skip(changes, note, deliveries)

    monkeypatch.setattr(DeliveryChanges, "skip_unclaimed", recording)
    cancellation = JobCancellation(attrs.evolve(service.app.subscribers, batch_size=1))
    cancellation.select(MessageFilter())
    cancellation.run(**WHY)

    assert order == [(second, "audit"), (second, "mail"), (first, "audit"), (first, "mail")]


@on_every_database
def test_a_filter_follows_unconfirmed_jobs_and_leaves_sent_commands(service):
    arriving, sent, by_connector = service.enqueue(Newsletter(), Newsletter(), Newsletter())
    claimed = service.claim()
    service.send_to_broker(claimed)
    outbox = service.app.store.table
    is_unconfirmed = outbox.c.message_id != sent
    change(service.engine, outbox, is_unconfirmed, sent_at=UNCONFIRMED_AT, receipt=None)

    consume = after_first_batch(lambda: service.consume(claimed[:1]))
    report = service.app.jobs.cancel(NEWSLETTERS, **WHY, on_progress=consume)

    assert report.cancelled == (arriving,)
    assert report.left == {by_connector: "connector"}
    assert service.app.jobs.cancel([sent], **WHY).left == {sent: "in_broker"}


def test_a_confirmed_local_job_without_deliveries_has_finished(service):
    [job_id] = service.enqueue(Newsletter())
    service.send_to_broker(service.claim())
    change(service.engine, service.app.store.table, receipt=CDC_RECEIPT)

    assert service.app.jobs.cancel([job_id], **WHY).ignored == {job_id: "finished"}


@on_postgresql
def test_a_pending_row_is_left_to_the_connector_during_a_switch(service):
    ids = service.enqueue(Newsletter())
    store = attrs.evolve(service.app.store, mode=OutboxMode.SWITCHING, separate_pool=False)
    cancellation = JobCancellation(SubscriberOperations(store))
    cancellation.select(ids)

    assert cancellation.run(**WHY).left == {ids[0]: "connector"}


def test_the_rows_that_another_subscriber_needs_are_left(service):
    [stored] = service.enqueue(Receipt(label="stored"))
    service.relay()
    shared = service.enqueue(Receipt(label="unsent"))
    shared += service.enqueue(Receipt(label="scheduled"), after=HOUR)
    service.enqueue(Newsletter(label="not for audit"))

    report = service.app.jobs.cancel(MessageFilter(), **WHY, subscriber="audit")

    assert (report.cancelled, report.left) == ((stored,), dict.fromkeys(shared, "shared"))
    assert service.run() == [
        *("audit scheduled", "audit unsent"),
        *("not for audit", "scheduled", "stored", "unsent"),
    ]


def test_a_job_that_is_relayed_during_a_step_gets_another_step(service, monkeypatch):
    ids = service.enqueue(Newsletter())
    claimed = service.claim()
    cancel = JobCancellation._cancel
    steps = []

    def cancel_and_relay(*arguments):
        steps.append(cancel(*arguments))
        if len(steps) == 2:
            service.relay(claimed)

    monkeypatch.setattr(JobCancellation, "_cancel", cancel_and_relay)

    assert service.app.jobs.cancel(ids, **WHY).cancelled == tuple(ids)


def test_the_newest_job_of_a_key_goes_first_whatever_the_order_of_the_ids(service):
    ids = service.enqueue(Newsletter(aggregate_id="key"), Newsletter(aggregate_id="key"))
    ids += service.enqueue(Newsletter(aggregate_id="key"), after=HOUR)

    for given in (ids, ids[::-1]):
        assert list(service.app.jobs.cancel(given, **WHY, dry_run=True).matched) == ids[::-1]


def test_a_job_that_another_group_has_yet_to_receive_is_reported(service, transactions):
    billing = SqlAlchemyDeliveryStore(transactions, TABLES, "billing", HOUR)
    billing.register([Registration(subscriber="bill", event_type=Newsletter.event_type)])
    [job_id] = service.enqueue(Newsletter())
    service.relay()

    assert service.app.jobs.cancel([job_id], **WHY).left == {job_id: "in_broker"}


@on_postgresql
def test_a_consumer_needs_no_grant_on_the_outbox_to_remove_a_subscriber(service, cli):
    service.enqueue(Newsletter())
    service.app.subscribers.named("mail").pause()
    service.stop_serving()
    tables = ", ".join(table.name for table in TABLES.of_subscribers)

    with user_with(
        service.engine, f"ALL ON {tables}, durable_removal, durable_cancellation"
    ) as url:
        result = cli("subscribers remove mail --yes --database", url)

    assert result.code == 0, result.err


def test_a_time_filter_applies_to_the_enqueuing_and_not_to_the_relaying(service):
    old = service.enqueue(Newsletter())
    change(service.engine, service.app.store.table, created_at=PAST)
    new = service.enqueue(Newsletter())
    service.relay()
    between = PAST + HOUR / 2

    def matched(**times):
        return list(service.app.jobs.cancel(MessageFilter(**times), **WHY, dry_run=True).matched)

    assert (matched(until=between), matched(since=between)) == (old, new)


def test_a_filter_by_key_finds_a_job_at_every_stage(service):
    queued = service.enqueue(Newsletter(aggregate_id="key"))
    service.relay()
    unsent = service.enqueue(Newsletter(aggregate_id="key"))
    scheduled = service.enqueue(Receipt(aggregate_id="key"), after=HOUR)
    service.enqueue(Newsletter(aggregate_id="another key"))

    report = service.app.jobs.cancel(MessageFilter(aggregate_id="key"), **WHY, dry_run=True)

    assert sorted(report.matched) == sorted(queued + unsent + scheduled)


def test_domain_events_are_refused(service, cli):
    publish(service.app, "a1")
    ping = Ping(aggregate_id="host")
    with service.app.session() as session, session.begin():
        service.app.outbox.recorder(session).record("ping", "host", ping)

    by_id = service.app.jobs.cancel([ping.event_id, "unknown"], **WHY)
    by_type = cli("cancel --type durable.step --reason mistake --yes --database", service.url)

    assert by_id.ignored == {ping.event_id: "domain_event", "unknown": "not_found"}
    assert not service.app.jobs.find(ping.event_id).is_job
    assert by_type.code == 1
    assert "a domain event, not a job" in by_type.err
    assert service.app.jobs.cancel(MessageFilter(), **WHY).matched == ()
    with pytest.raises(ValueError, match="is a domain event"):
        service.app.jobs.cancel(MessageFilter(event_type="durable.step"), **WHY)
    assert rows(service.engine, "SELECT status FROM outbox_message") == [("PENDING",)] * 2


def test_the_tick_of_a_cron_job_is_cancelled_and_its_schedule_stays(service):
    service.router.cron("yearly", "0 0 1 1 *", Newsletter)
    service.app = an_app(service.engine, routers=[service.router], events=[Step])
    app = service.app
    with app:
        app.subscribers.named("mail").pause()
        [schedule] = app.timers.matching(TimerFilter())
        app.timers.fire([schedule])
        eventually(lambda: rows(service.engine, "SELECT id FROM durable_delivery"))

    report = app.jobs.cancel(NEWSLETTERS, **WHY)

    assert (len(report.cancelled), report.ignored) == (1, {schedule: "schedule"})
    assert app.timers.find(schedule) is not None
    assert app.jobs.find(report.cancelled[0]).is_job


def test_a_replay_by_filter_leaves_out_cancelled_jobs_and_ticks_but_no_event(service, cli):
    service.router.cron("yearly", "0 0 1 1 *", Newsletter)
    app = an_app(service.engine, routers=[service.router], events=[Step, Ping])
    outbox = app.store.table
    failed, cancelled, tick = service.enqueue(Newsletter(), Newsletter(), Newsletter())
    ping = Ping(aggregate_id="host")
    with app.session() as session, session.begin():
        app.outbox.recorder(session).record("ping", "host", ping)
    with service.engine.begin() as connection:
        for message_id, values in {
            failed: {"status": "FAILED"},
            cancelled: {"status": "SKIPPED"},
            tick: {"status": "SKIPPED", "aggregate_type": TICK_AGGREGATE_TYPE, "aggregate_id": "y"},
            ping.event_id: {"status": "SKIPPED"},
        }.items():
            connection.execute(outbox.update().filter_by(message_id=message_id).values(values))

    command = "replay --out-of-order --type cancel.newsletter --dry-run --json --database"
    without_app = cli(command, service.url)
    replayed = app.operations.replay(MessageFilter(), out_of_order=True)
    app.store.close()

    assert without_app.json["skipped_jobs"] == 1
    assert "not included: 1 cancelled or skipped job;" in without_app.err
    assert replayed == 2
    skipped = rows(service.engine, "SELECT message_id FROM outbox_message WHERE status = 'SKIPPED'")
    assert sorted(skipped) == sorted([(cancelled,), (tick,)])


def test_a_resend_runs_no_cancelled_job_but_a_replay_out_of_order_does(service):
    service.enqueue(Newsletter(label="stored"))
    service.relay()
    service.enqueue(Newsletter(label="unsent"))
    ids = service.app.jobs.cancel(NEWSLETTERS, **WHY).cancelled

    assert service.app.operations.resend(since=PAST) == 1
    assert service.run() == []
    assert service.app.operations.replay(ids, out_of_order=True) == 1
    assert service.run() == ["unsent"]


def test_the_command_counts_asks_and_reports(service, cli):
    [sent] = service.enqueue(Newsletter())
    service.send_to_broker(service.claim())
    [unsent] = service.enqueue(Newsletter())
    command = f"cancel {sent} {unsent} --reason mistake"

    dry_run = cli(command, "--dry-run", "--database", service.url)
    declined = cli(command, "--database", service.url, typed="n\n")
    assert service.app.store.find(unsent).status == "PENDING"
    done = cli(command, "--json", "--database", service.url, typed="y\n")

    assert (dry_run.code, dry_run.out) == (0, "would cancel 2 jobs\n")
    assert "selected: 2 cancel.newsletter\nCancel 2 jobs? [y/N]" in declined.err
    assert done.code == 1
    assert f"error: not cancelled: {sent}: already sent to another service" in done.err
    result = json.loads(done.out)
    assert (result["matched"], result["changed"], result["left"]) == (2, 1, {sent: "in_broker"})


def test_skip_counts_the_waiting_jobs_that_it_leaves(service, cli):
    service.enqueue(Newsletter())
    service.relay()
    service.enqueue(Newsletter(), Receipt())
    service.enqueue(Newsletter(), after=HOUR)

    for options in ("", "--subscriber mail"):
        words = f"skip {options} --type cancel.newsletter --reason mistake --database"
        result = cli(words, service.url)

        assert result.code == 0
        assert "not included: 3 waiting jobs" in result.err
        # With the same filter, cancel would drop all these healthy jobs.
        assert "`pragmatic-ddd cancel ID --reason ...`" in result.err


def test_skip_says_that_a_running_function_continues(service, cli):
    # The worker notices the skip when it renews its lease.
    service.app = an_app(service.engine, {"durable.lease": "6s"}, routers=[service.router])
    with service.app:
        [slow] = service.enqueue(Newsletter(label="slow"))
        eventually(lambda: service.ran)
        result = cli(f"skip --subscriber mail {slow} --reason hangs --database", service.url)
        service.may_return.set()

    assert "a plain `def` handler keeps running until it returns" in result.err


def test_the_removal_of_a_paused_subscriber_is_refused_until_its_jobs_are_cancelled(service, cli):
    service.enqueue(Newsletter(label="unsent"))
    mail = service.app.subscribers.named("mail")
    mail.pause()
    service.stop_serving()
    remove = "subscribers remove mail --yes --database"

    with pytest.raises(SubscriptionError, match="still holds 1 job"):
        mail.remove()
    refused = cli(remove, service.url)
    advice = refused.err.split("`")[1].replace("...", "mistake").replace("URL", service.url)
    assert cli("", *shlex.split(advice)[1:], typed="y\n").code == 0
    removed = cli(remove, service.url)

    assert (refused.code, removed.code) == (1, 0)
    assert "also ends the pause of mail" in removed.err
    assert service.run() == []


def test_a_removal_counts_the_jobs_that_it_leaves(service, cli):
    service.enqueue(Newsletter(), Receipt())
    service.enqueue(Newsletter(), after=HOUR)
    service.stop_serving()

    result = cli("subscribers remove mail --yes --database", service.url)

    newsletters, receipts = result.err.splitlines()
    assert "2 jobs of cancel.newsletter" in newsletters
    assert "`pragmatic-ddd cancel --type cancel.newsletter" in newsletters
    assert receipts.endswith("another subscriber needs them")


def test_only_cancel_needs_the_right_outbox_table(service, cli):
    service.enqueue(Newsletter())
    service.app.subscribers.named("mail").pause()
    service.stop_serving()
    target = "--yes", "--table", "missing", "--database", service.url

    cli("cancel --all --reason mistake", *target).assert_error(1, "table missing is missing")
    assert cli("subscribers remove mail", *target).code == 0


@on_servers
@pytest.mark.parametrize(
    "count", [300, pytest.param(50_000, marks=[pytest.mark.slow, pytest.mark.timeout(900)])]
)
def test_no_job_runs_that_was_cancelled_while_a_worker_relayed_it(service, count, monkeypatch):
    """Every other job runs, in the order of its key. Some share a key with the cancelled ones."""
    # The relay may keep a queue locked for several steps.
    monkeypatch.setattr(cancel_module, "_QUIET_SECONDS", PATIENCE.total_seconds())
    app = service.app
    doomed = []
    kept = []
    for start in range(0, count, 100):
        keyless = [Newsletter(label="cancelled") for _ in range(90)]
        keyed = [Newsletter(aggregate_id=key, label="cancelled") for key in range(10)]
        others = [Newsletter(aggregate_id=key, label=f"{key} {start}") for key in range(2)]
        others.append(Receipt(label=f"receipt {start}"))
        service.enqueue(*keyless, *keyed, *others)
        doomed += [job.event_id for job in (*keyless, *keyed)]
        kept += [job.label for job in others]
    doomed += service.enqueue(*(Newsletter(label="cancelled") for _ in range(50)), after=HOUR)
    change(service.engine, TABLES.timers, due_at=PAST, fire_at=PAST)
    mail = app.subscribers.named("mail")
    mail.pause()

    with app:
        eventually(lambda: rows(service.engine, "SELECT id FROM durable_delivery LIMIT 1"))
        started_at = time.monotonic()
        report = app.jobs.cancel(doomed, **WHY, subscriber="mail")
        seconds = time.monotonic() - started_at
        mail.resume()
        eventually(lambda: len(service.ran) >= len(kept) + count // 100, seconds=120)
        assert app.wait_until_idle(PATIENCE)

    [(unsent,)] = rows(service.engine, "SELECT count(*) FROM outbox_message WHERE status='SKIPPED'")
    print(f"cancelled {len(doomed)} jobs in {seconds:.1f} s, {unsent} of them in the outbox")
    assert (set(report.cancelled), report.left) == (set(doomed), {})
    ran = [label for label in service.ran if not label.startswith("audit")]
    assert sorted(ran) == sorted(kept)
    for key in "01":
        assert [label for label in ran if label[0] == key] == [
            label for label in kept if label[0] == key
        ]
