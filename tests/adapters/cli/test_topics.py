"""``pragmatic-ddd topics create``. ``tests.acceptance.pip_only`` adds ACLs and RocketMQ 4."""

import json
import sys
import types

import attrs
import pytest
import sqlalchemy as sa

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app import Application
from tests.adapters.cli.test_commands import cli
from tests.adapters.rocketmq.earlier_events import queues as queues_in
from tests.adapters.rocketmq.earlier_events import wait_until_stored
from tests.services import remoting
from tests.services.admin import create_topic
from tests.services.port import Port
from tests.services.rocketmq import broker_port
from tests.services.rocketmq_cluster import disposable_cluster
from tests.support import servers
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


def set_queues(broker, topic, *, read=2, write=2, permission=6):
    fields = {"topic": topic, "defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG"}
    fields |= {"readQueueNums": str(read), "writeQueueNums": str(write), "perm": str(permission)}
    code = remoting.RequestCode.UPDATE_AND_CREATE_TOPIC
    remoting.request(broker, code, fields | {"order": "false"})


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

    assert shop.create("--from start") == {shop.topic: "created"}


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


def pay(publisher, version):
    with publisher.session() as session, session.begin():
        event = Paid(aggregate_id="order-1").placed_at(version, 0)
        publisher.outbox.recorder(session).record("shop.order", "order-1", event)


@pytest.mark.service("rocketmq")
@pytest.mark.parametrize(
    ("start", "other", "billed"), [("now", "start", [3]), ("start", "now", [1, 2, 3])]
)
def test_from_sets_where_a_new_group_begins_and_never_moves_it(shop, start, other, billed):
    name_server = servers.rocketmq_name_server()
    shop.on(f"rocketmq://{name_server}", **{"rocketmq.sender": "builtin"})
    create_topic(shop.topic, 2)
    engine = sa.create_engine("sqlite:///orders.db", poolclass=sa.NullPool)
    metadata = sa.MetaData()
    publisher = Application.service(
        "orders",
        engine,
        metadata=metadata,
        events=[Paid],
        broker=f"rocketmq://{name_server}",
        topic=shop.topic,
        settings={"rocketmq.sender": "builtin"},
    )
    metadata.create_all(engine)

    def publish(*versions):
        with publisher:
            for version in versions:
                pay(publisher, version)
            wait_until_stored(name_server, shop.topic, versions[-1])

    def positions():
        return [queue.position_of(shop.group) for queue in queues_in(name_server, shop.topic)]

    publish(1, 2)
    assert shop.create(f"--from {start} --dry-run")[shop.topic] == "missing"
    assert positions() == [None, None]
    assert shop.create(f"--from {start}")[shop.topic] == "created"
    assert "2 earlier events" in shop.details[shop.topic]
    stored = positions()
    publish(3)

    for option in (start, other):
        assert shop.create(f"--from {option}")[shop.topic] == "exists"
    assert positions() == stored
    assert sum(stored) == 3 - len(billed)
    with shop.app:
        eventually(lambda: 3 in shop.billed)
    assert shop.billed == billed


@pytest.mark.service("rocketmq")
def test_from_now_skips_no_event_of_an_added_queue(shop):
    name_server = servers.rocketmq_name_server()
    shop.on(f"rocketmq://{name_server}")
    assert shop.create("--from now --queues 1")[shop.topic] == "created"
    set_queues(broker_port(), shop.topic)
    eventually(lambda: len(queues_in(name_server, shop.topic)) == 2)
    added = queues_in(name_server, shop.topic)[1]
    added.append(b"{}", {})

    assert shop.create("--from now")[shop.topic] == "differs"
    assert added.position_of(shop.group) is None


@pytest.mark.parametrize(
    ("scheme", "consumes", "problem"),
    [(None, True, "only to RocketMQ"), ("rocketmq", False, "a group and subscribers")],
)
def test_from_is_rejected_before_a_broker_is_contacted(shop, cli, scheme, consumes, problem):
    with Port.kept() as closed:
        shop.on(scheme and f"{scheme}://{closed.address}", consumes=consumes)

        cli("topics create --app shop:app --from now").assert_error(2, problem)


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
    with pytest.raises(ConfigurationError, match=r"kafka\.auto-offset-reset"):
        shop.app.create_topics(start_from="now")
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
    [{"queues": 0}, {"replication": True}, {"broker_names": "broker-a"}, {"start_from": "end"}],
)
def test_invalid_arguments_are_named(shop, arguments):
    shop.on(None)

    with pytest.raises((TypeError, ValueError), match=next(iter(arguments))):
        shop.app.create_topics(**arguments)
