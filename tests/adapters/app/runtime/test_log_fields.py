"""A record about one event has its id, name, subscriber, attempt and correlation id as fields."""

import ast
import datetime as dt
import json
import logging
import re
import secrets

import pytest
import redis
import sqlalchemy as sa

from pragmatic_ddd_app import Application, Job, Retry, Router, enqueue
from pragmatic_ddd_redis import RedisConfig, RedisStreamsEventManager
from tests.support import servers
from tests.support.brokers.topics import only
from tests.support.durable.service import Step, an_app, publish
from tests.support.script import ROOT
from tests.support.waiting import eventually

SECRET = "4111-1111"
_LOG = re.compile("logger|misuse")
_ABOUT_ONE_EVENT = re.compile(r"\b(?<!recurring )(event|message|job|delivery) %[sr]")


class Charge(Job, name="fields.charge"):
    card: str


class JsonLines(logging.Handler):
    """Writes every attribute of a record, as the common JSON formatters do."""

    def __init__(self):
        super().__init__()
        self.lines = []

    def emit(self, record):
        attributes = vars(record) | {"message": record.getMessage()}
        self.lines.append(json.dumps(attributes, default=repr))

    def fields(self):
        records = [json.loads(line) for line in self.lines]
        prefix = "pragmatic_ddd_"
        return [
            {key.removeprefix(prefix): record[key] for key in record if key.startswith(prefix)}
            for record in records
            if "pragmatic_ddd_event_id" in record
        ]


@pytest.fixture
def log(caplog):
    caplog.set_level(logging.DEBUG, "pragmatic_ddd")
    handler = JsonLines()
    logging.getLogger().addHandler(handler)
    yield handler
    logging.getLogger().removeHandler(handler)


@pytest.fixture(autouse=True)
def host_factory():
    """Set the same attribute as asgi-correlation-id, which ``extra`` must not overwrite."""
    default = logging.getLogRecordFactory()

    def with_correlation_id(*arguments, **options):
        record = default(*arguments, **options)
        record.correlation_id = "the host's"
        return record

    logging.setLogRecordFactory(with_correlation_id)
    yield
    logging.setLogRecordFactory(default)


def test_each_call_of_a_durable_subscriber_has_the_fields(new_engine, log):
    job = Charge(card=SECRET)
    router = Router()
    calls = []

    @router.subscriber("payments", retry=Retry(first_delay=dt.timedelta(milliseconds=1)))
    def charge(job: Charge) -> None:
        calls.append(job)
        if len(calls) == 1:
            raise TimeoutError

    with Application.service("shop", new_engine(), metadata=sa.MetaData(), routers=[router]) as app:
        with app.session() as session, session.begin():
            enqueue(session, job, headers={"correlation-id": "request-7"})
        eventually(lambda: len(calls) == 2)

    common = {
        "event_id": job.event_id,
        "event_name": "fields.charge",
        "subscriber": "payments",
        "correlation_id": "request-7",
    }
    assert log.fields() == [common | {"attempt": 1}, common | {"attempt": 2}]
    assert not any(SECRET in line for line in log.lines)
    assert all(json.loads(line)["correlation_id"] == "the host's" for line in log.lines)


@pytest.mark.service("redis")
def test_a_retry_on_a_broker_has_the_fields(new_engine, log):
    topic = f"fields-{secrets.token_hex(4)}"
    url = servers.redis_url()
    publisher = an_app(new_engine(), broker=url, topic=topic)
    config = RedisConfig(url=url, consumer_group=topic)
    consumer = RedisStreamsEventManager(config, publisher.outbox.encoding.serializer, only(topic))

    def ship(event: Step) -> None:
        raise TimeoutError

    consumer.register_subscriber("ship", Step, ship)

    with consumer, publisher:
        publish(publisher, "a1")
        eventually(log.fields)
    with redis.Redis.from_url(url) as client:
        client.delete(*client.keys(f"*{topic}*"))

    fields = log.fields()[0]
    assert (fields["event_name"], fields["attempt"]) == ("durable.step", 1)
    assert fields["event_id"] == fields["correlation_id"] is not None


def test_every_record_that_names_an_event_passes_its_fields():
    sources = [*(ROOT / "pragmatic_ddd").rglob("*.py"), *(ROOT / "adapters").rglob("*.py")]
    calls = [
        (path, node)
        for path in sources
        if _LOG.search(text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if isinstance(node, ast.Call) and _names_an_event(node)
    ]

    assert len(calls) > 20
    assert [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for path, call in calls
        if not any(keyword.arg == "extra" for keyword in call.keywords)
    ] == []


def _names_an_event(call):
    if not isinstance(call.func, ast.Attribute) or not _LOG.search(ast.unparse(call.func.value)):
        return False
    texts = [argument.value for argument in call.args[:2] if isinstance(argument, ast.Constant)]
    return any(_ABOUT_ONE_EVENT.search(str(text)) for text in texts)
