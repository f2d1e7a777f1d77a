"""``pragmatic-ddd topics create``. ``tests.acceptance.pip_only`` adds ACLs and RocketMQ 4."""

import json
import sys
import types

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd_app import Application
from tests.adapters.cli.test_commands import cli
from tests.services import remoting
from tests.services.admin import create_topic
from tests.services.port import Port
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support import servers
from tests.support.brokers.catalogue import broker
from tests.support.shops.kafka import eventually, unique

__all__ = ["cli"]

pytestmark = pytest.mark.filterwarnings("ignore:'click[.]:DeprecationWarning")


class Paid(DomainEvent, name="shop.order.paid"):
    pass


@pytest.fixture
def shop(tmp_path, monkeypatch, cli):
    """Defines ``shop:app`` with ``shop.on(broker)``, and runs the command with ``shop.create``."""
    shop = types.SimpleNamespace(topic=unique("events"), group=unique("billing"))
    shop.letters = f"{shop.group}-dead-letter"
    engine, metadata = sa.create_engine(f"sqlite:///{tmp_path}/shop.db"), sa.MetaData()

    def on(broker, *, consumes=True, **settings):
        names = {"topic": shop.topic, "group": shop.group} if broker else {}
        shop.app = Application.service(
            "shop",
            engine,
            metadata=metadata,
            events=[Paid],
            broker=broker,
            settings=settings,
            **names,
        )
        metadata.create_all(engine)
        shop.billed = []
        if consumes:

            @shop.app.subscriber("bill", topic=shop.topic if broker else None)
            def bill(event: Paid):
                shop.billed.append(event.aggregate_version)

    def create(options=""):
        code, output, _ = attrs.astuple(cli(f"topics create --app shop:app --json {options}"))
        results = json.loads(output)["results"]
        shop.details = {result["name"]: result["detail"] for result in results}
        assert code == any(result["status"] == "failed" for result in results)
        return {result["name"]: result["status"] for result in results}

    shop.on, shop.create = on, create
    monkeypatch.setitem(sys.modules, "shop", shop)
    yield shop
    engine.dispose()


def topic_findings(app):
    return [finding for finding in app.diagnose() if finding.check == "topics"]


def on_broker(topic):
    code = remoting.RequestCode.GET_TOPIC_CONFIG
    return json.loads(remoting.request(broker_port(), code, {"topic": topic, "lo": "false"}).body)


def set_queues(port, topic, *, read=2, write=2, permission=6):
    fields = {"topic": topic, "defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG"}
    fields |= {"readQueueNums": str(read), "writeQueueNums": str(write), "perm": str(permission)}
    code = remoting.RequestCode.UPDATE_AND_CREATE_TOPIC
    remoting.request(port, code, fields | {"order": "false"})


@pytest.mark.service("rocketmq")
def test_rocketmq_gets_ordered_topics_and_a_group_once(shop, cli):
    shop.on(f"rocketmq://{servers.rocketmq_name_server()}")
    names = [shop.topic, shop.letters, shop.group]

    assert "`pragmatic-ddd topics create --app shop:app`" in cli("doctor --app shop:app").out
    assert shop.create("--dry-run") == dict.fromkeys(names, "missing")
    assert shop.create("--queues 3") == dict.fromkeys(names, "created")
    assert shop.create() == dict.fromkeys(names, "exists")
    assert shop.create("--queues 5")[shop.topic] == "differs"

    assert "3 on broker-a; not changed to 5" in shop.details[shop.topic]
    found = on_broker(shop.topic)
    assert (found["readQueueNums"], found["writeQueueNums"]) == (3, 3)
    assert found["attributes"] == {"message.type": "FIFO"}


@pytest.mark.service("rocketmq")
def test_subscribers_of_own_events_get_no_group(shop):
    shop.on(f"rocketmq://{servers.rocketmq_name_server()}", consumes=False)
    shop.app.subscriber("bill", event_type=Paid)(lambda _: None)

    assert shop.create() == {shop.topic: "created"}


@pytest.mark.service("rocketmq")
def test_a_publisher_gets_no_group_and_keeps_its_topic(shop, cli):
    create_topic(shop.topic, 2)
    shop.on(f"rocketmq://{servers.rocketmq_name_server()}", consumes=False)

    code, output, _ = attrs.astuple(cli("topics create --app shop:app"))

    assert code == 0
    (row,) = output.splitlines()[1:]
    assert row.split()[:3] == ["exists", "topic", shop.topic]
    assert on_broker(shop.topic)["attributes"] == {"message.type": "NORMAL"}


@pytest.mark.service("rocketmq")
@pytest.mark.parametrize(
    ("queues", "status", "problem"),
    [
        ({"read": 1}, "failed", "only 1 of 2 queues on broker-a are read"),
        ({"permission": 4}, "differs", "not writable on broker-a"),
    ],
)
def test_a_topic_with_unusable_queues_is_reported_and_kept(shop, queues, status, problem):
    set_queues(broker_port(), shop.topic, **queues)
    before = on_broker(shop.topic)
    shop.on(f"rocketmq://{servers.rocketmq_name_server()}", consumes=False)

    assert shop.create() == {shop.topic: status}

    assert problem in shop.details[shop.topic]
    assert on_broker(shop.topic) == before


@pytest.mark.service("rocketmq")
@pytest.mark.parametrize(
    ("option", "problem"),
    [("--replication 3", "only to Kafka"), ("--broker-name other", "know broker-a")],
)
def test_options_that_do_not_fit_rocketmq_create_nothing(shop, cli, option, problem):
    shop.on(f"rocketmq://{servers.rocketmq_name_server()}")

    code, _, error = attrs.astuple(cli(f"topics create --app shop:app {option}"))

    assert code == 2
    assert problem in error
    assert set(shop.create("--dry-run").values()) == {"missing"}


@pytest.mark.parametrize(
    "over",
    [pytest.param(name, marks=pytest.mark.service(name)) for name in ("kafka", "rocketmq")],
)
def test_a_topic_that_is_only_read_is_created_only_on_request(shop, over):
    shop.on(broker(over).url, consumes=False)
    payments = unique("payments")
    shop.app.subscriber("bill", event_type=Paid, topic=payments)(lambda _: None)

    first = shop.create("--queues 1")

    assert (first[shop.topic], first[shop.letters]) == ("created", "created")
    assert first[payments] == shop.create()[payments] == "missing"
    assert "check its name" in shop.details[payments]
    assert shop.create("--queues 1 --include-consumed")[payments] == "created"
    eventually(lambda: shop.create()[payments] == "exists")


@pytest.mark.service("kafka")
def test_a_topic_is_reported_as_missing_although_it_could_not_be_created(shop):
    shop.on(broker("kafka").url, consumes=False)
    payments = unique("payments")
    shop.app.subscriber("bill", event_type=Paid, topic=payments)(lambda _: None)

    assert shop.create("--replication 3")[payments] == "missing"


@pytest.mark.service("kafka")
def test_a_consumed_topic_with_a_decoder_is_created_if_an_event_is_routed_to_it(shop):
    payments = unique("payments")
    app = Application.service(
        shop.group,
        sa.create_engine("sqlite://"),
        metadata=sa.MetaData(),
        events=[Paid],
        broker=broker("kafka").url,
        topic=shop.topic,
        formats={payments: lambda _: None},
        settings={"event.topic.shop.order.paid": payments},
    )
    app.subscriber("bill", event_type=Paid)(lambda _: None)

    statuses = {result.name: result.status for result in app.create_topics(queues=1)}

    assert statuses[payments] == "created"


def test_it_is_an_error_if_no_name_server_is_reachable(shop, cli):
    with Port.kept() as closed:
        shop.on(f"rocketmq://{closed.address}")

        code, _, error = attrs.astuple(cli("topics create --app shop:app"))

    assert code == 1
    assert f"cannot reach RocketMQ at {closed.address}" in error
    assert "expected a name server" in error


@pytest.mark.slow
@pytest.mark.service("rocketmq")
@pytest.mark.timeout(600)  # starts several JVMs
def test_a_topic_on_several_brokers_is_pinned_and_never_moved(shop, cli, tmp_path):
    with disposable_cluster(tmp_path / "cluster") as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")
        shop.on(f"rocketmq://{cluster.name_server.address}")
        assert "--broker-name" in cli("topics create --app shop:app").err
        both = "--broker-name broker-b --broker-name broker-a"

        assert set(shop.create(f"{both} --dry-run").values()) == {"missing"}
        assert set(shop.create(f"{both} --queues 2").values()) == {"created"}

        assert shop.details[shop.topic] == "queues: 2 on broker-a, 2 on broker-b, pinned"
        assert topic_findings(shop.app) == []
        assert shop.create("--broker-name broker-a")[shop.topic] == "differs"
        set_queues(cluster.brokers["broker-b"].server.ports[0], shop.topic, write=1)
        assert shop.create()[shop.topic] == "failed"
        assert "the pin lists 2 queues on broker-b, which has 1" in shop.details[shop.topic]
        cluster.brokers["broker-b"].kill()
        eventually(lambda: cluster.live_brokers(shop.topic) == 1)
        assert shop.create()[shop.topic] == "failed"
        assert "broker-b, which is not running" in shop.details[shop.topic]


@pytest.mark.slow
@pytest.mark.service("rocketmq")
@pytest.mark.timeout(600)  # starts several JVMs
def test_topics_on_one_broker_get_their_group_on_the_whole_cluster(shop, tmp_path):
    with disposable_cluster(tmp_path / "cluster") as cluster:
        cluster.add_broker("broker-a")
        cluster.add_broker("broker-b")
        shop.on(f"rocketmq://{cluster.name_server.address}")

        assert set(shop.create("--broker-name broker-a").values()) == {"created"}
        assert shop.details[shop.group] == "on broker-a, broker-b"

        # What moving a topic to one broker leaves behind.
        set_queues(cluster.brokers["broker-b"].server.ports[0], shop.topic, permission=4)
        assert set(shop.create("--broker-name broker-a").values()) == {"exists"}
        assert shop.details[shop.topic] == "queues: 8 on broker-a; not writable on broker-b"


@pytest.mark.service("kafka")
def test_kafka_gets_its_topics_once(shop):
    settings = {"kafka.delay": "1min", "kafka.largest-body-bytes": 2_000_000}
    shop.on(f"kafka://{servers.kafka_bootstrap()}", **settings)
    names = [shop.topic, shop.letters, f"{shop.group}-delay"]

    assert "`pragmatic-ddd topics create`" in topic_findings(shop.app)[0].fix
    assert shop.create("--replication 3") == dict.fromkeys(names, "failed")
    assert shop.create("--dry-run") == dict.fromkeys(names, "missing")
    assert shop.create("--partitions 2") == dict.fromkeys(names, "created")
    eventually(
        lambda: not [finding for finding in shop.app.diagnose() if "topic" in finding.problem]
    )
    assert shop.create("--partitions 3") == dict.fromkeys(names, "differs")
    assert shop.create() == dict.fromkeys(names, "exists")

    assert shop.details[shop.topic] == "partitions: 2, replication: 1"


def test_an_application_without_such_a_broker_needs_nothing(shop, cli):
    shop.on(None)

    code, output, remark = attrs.astuple(cli("topics create --app shop:app"))

    assert (code, output) == (0, "")
    assert "shop:app has no broker, or one that needs no topics" in remark


@pytest.mark.parametrize("options", ["", "--app shop:app --queues 0"])
def test_invalid_arguments_are_usage_errors(cli, options):
    assert cli(f"topics create {options}").code == 2


@pytest.mark.parametrize(
    "arguments",
    [{"queues": 0}, {"replication": True}, {"broker_names": "broker-a"}, {"include_consumed": 1}],
)
def test_invalid_arguments_are_named(shop, arguments):
    shop.on(None)

    with pytest.raises((TypeError, ValueError), match=next(iter(arguments))):
        shop.app.create_topics(**arguments)
