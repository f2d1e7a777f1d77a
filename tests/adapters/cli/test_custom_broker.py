"""The tools name the protocol that a program's own adapter lacks."""

import asyncio
import datetime as dt
import json
import sys
import types

import attrs
import httpx
import pytest
import sqlalchemy as sa

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import AggregateMessageEnvelope
from pragmatic_ddd_app import Application, Router
from pragmatic_ddd_console import Console
from tests.adapters.cli.test_commands import cli
from tests.support.custom_broker import CustomBroker, custom_broker
from tests.support.durable.service import Step

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


class WithoutConfig(CustomBroker):
    def dead_letter_queue(self):
        raise AssertionError("it has no group")


class OnRedisLists(CustomBroker):
    config_prefix = "redis"

    def diagnose(self, _topics):
        return []


@pytest.fixture
def app(request, tmp_path, monkeypatch):
    router = Router()

    @router.subscriber("note", topic="steps")
    def note(event: Step): ...

    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    metadata = sa.MetaData()
    event_manager = custom_broker("orders", getattr(request, "param", CustomBroker))
    app = Application.service(
        "shop", engine, metadata=metadata, routers=[router], event_manager=event_manager
    )
    metadata.create_all(engine)
    monkeypatch.setitem(sys.modules, "shop", types.SimpleNamespace(app=app))
    yield app
    engine.dispose()


@pytest.mark.parametrize(
    ("command", "code", "missing"),
    [
        ("doctor", 0, "IDiagnoses (missing diagnose)"),
        ("doctor", 0, "IReportsLag (missing consumer_lag)"),
        ("topics create", 0, "ICreatesTopics (missing create_topics)"),
        ("topics seek steps --to now", 2, "ISetsStartPositions (missing set_start_positions)"),
        ("dead-letters list", 2, "IHasDeadLetterQueue (missing dead_letter_queue)"),
    ],
)
@pytest.mark.usefixtures("app")
def test_a_command_names_the_protocol(cli, command, code, missing):
    actual_code, output, remark = attrs.astuple(cli(f"{command} --app shop:app"))

    text = " ".join(f"{output} {remark}".split())
    assert f"CustomBroker does not implement {missing}" in text
    assert "no broker" not in text
    assert actual_code == code


@pytest.mark.parametrize("app", [OnRedisLists], indirect=True)
def test_doctor_accepts_an_adapter_with_the_prefix_of_a_built_in_one(app):
    statuses = {result.check: result.status for result in app.run_checks()}

    assert statuses["broker"] == statuses["topics"] == "ok"


@pytest.mark.usefixtures("app")
def test_the_json_of_topics_create_is_unchanged(cli):
    _, output, remark = attrs.astuple(cli("topics create --app shop:app --json"))

    assert json.loads(output) == {"ok": True, "dry_run": False, "results": []}
    assert "ICreatesTopics" in remark


@pytest.mark.parametrize("app", [WithoutConfig], indirect=True)
def test_dead_letters_name_the_missing_group(cli, app):
    _, _, remark = attrs.astuple(cli("dead-letters list --app shop:app"))

    assert "WithoutConfig has no config.consumer_group" in remark


def test_the_console_names_the_protocol(app):
    transport = httpx.ASGITransport(Console(app, auth=lambda _: "operator"))
    client = httpx.AsyncClient(transport=transport, base_url="http://127.0.0.1")

    page = asyncio.run(client.get("/dead-letters/consumers"))

    assert "CustomBroker does not implement IHasDeadLetterQueue" in page.text


def test_a_broadcast_names_the_protocol(app, monkeypatch):
    monkeypatch.setattr(CustomBroker, "publish_to", None)
    envelope = AggregateMessageEnvelope(
        message_id="message-1",
        message_type="shop.order-paid",
        message_version=1,
        aggregate_type="shop.order",
        aggregate_id="order-1",
        aggregate_version=1,
        occurred_at=dt.datetime.now(dt.UTC),
        payload=b"{}",
    )

    with app, pytest.raises(ConfigurationError, match=r"ITopicPublisher \(missing publish_to\)"):
        app.messenger.send("orders", envelope)
