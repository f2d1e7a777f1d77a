"""A service with an event and a job, and an event manager that only sends."""

import contextlib
import datetime as dt

import sqlalchemy as sa

from pragmatic_ddd.ports import Receipt
from pragmatic_ddd_app import Job, Router, enqueue
from tests.support.durable.service import Step, an_app, rows


class Mail(Job, name="own.mail"):
    label: str


class Webhook:
    """Has the members of ``IEventManager`` and no others. ``before_send`` may raise or wait."""

    longest_call = dt.timedelta(seconds=1)
    side_by_side = 1

    def __init__(self):
        self.sent = []
        self.before_send = lambda _: None

    def publish_stored(self, message):
        self.before_send(message)
        self.sent.append(message)
        return Receipt("webhook:accepted")

    def publish(self, event, *, subscriber=None, only_this=False):
        raise NotImplementedError

    def publish_all(self, events):
        raise NotImplementedError

    def register_subscriber(self, *_, **__):
        raise NotImplementedError

    def subscribers(self):
        return {}

    def dependencies(self):
        return {}

    def start(self): ...

    def shutdown(self): ...

    def __enter__(self):
        return self

    def __exit__(self, *_): ...


def service(engine, handled, settings=None, **arguments):
    """Return the application. Its subscribers append each label to ``handled``."""
    router = Router()
    router.subscriber("desk", event_type=Step)(lambda event: handled.append(event.label))
    router.subscriber("mailer", event_type=Mail)(lambda job: handled.append(job.label))
    settings = {"outbox.backoff-base": "10ms"} | (settings or {})
    return an_app(engine, settings, **({"events": [Step], "routers": [router]} | arguments))


def enqueue_mail(app, labels):
    with app.session() as session, session.begin():
        for label in labels.split():
            enqueue(session, Mail(label=label))


def statuses(engine):
    return [status for (status,) in rows(engine, "SELECT status FROM outbox_message ORDER BY id")]


def delivery_count(engine):
    return rows(engine, "SELECT COUNT(*) FROM durable_delivery")[0][0]


@contextlib.contextmanager
def sending(app):
    """Yield the relay of a process that runs nothing in the background."""
    parts = app._lifecycle.relay_application()
    with contextlib.ExitStack() as stack:
        for part in parts.lifecycles[:2]:
            part.start()
            stack.callback(part.shutdown)
        yield parts.relay


@contextlib.contextmanager
def failing_on(engine, table, operation):
    """Make the database reject each INSERT or UPDATE that leaves a row SENT or PENDING."""
    status = "SENT" if operation == "UPDATE" else "PENDING"
    head = f"CREATE TRIGGER rejects BEFORE {operation} ON {table} FOR EACH ROW"
    condition = f"NEW.status = '{status}'"
    drop = "DROP TRIGGER rejects"
    if engine.name == "sqlite":
        create = [f"{head} WHEN {condition} BEGIN SELECT RAISE(ABORT, 'rejected'); END"]
    elif engine.name == "postgresql":
        body = "BEGIN RAISE EXCEPTION 'rejected'; END"
        create = [
            f"CREATE FUNCTION reject() RETURNS trigger LANGUAGE plpgsql AS $${body}$$",
            f"{head} WHEN ({condition}) EXECUTE FUNCTION reject()",
        ]
        drop = "DROP FUNCTION reject CASCADE"
    else:
        create = [f"{head} BEGIN IF {condition} THEN SIGNAL SQLSTATE '45000'; END IF; END"]
    execute(engine, *create)
    try:
        yield
    finally:
        execute(engine, drop)


def execute(engine, *statements):
    with engine.begin() as connection:
        for statement in statements:
            connection.execute(sa.text(statement))
