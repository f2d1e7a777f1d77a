"""``diagnose`` on one broker. ``test_cluster`` has the checks that need several, or an account."""

import datetime as dt
import socket

import pytest

from tests.adapters.rocketmq.stand_in import renaming_name_server
from tests.services import remoting
from tests.services.rocketmq import broker_port
from tests.support import servers
from tests.support.shops.rocketmq import an_event_manager, unique
from tests.support.waiting import holds

pytestmark = pytest.mark.service("rocketmq")


def test_an_event_topic_that_the_only_broker_will_create_is_a_warning(topic):
    manager, missing = an_event_manager(topic, consumer_group=unique("warehouse")), unique("new")

    (finding,) = manager.diagnose([topic, missing])

    assert (finding.check, finding.severity) == ("topics", "warning")
    assert f"topic {missing} does not exist" in finding.problem


@pytest.mark.parametrize(
    ("readable", "permission", "problem"),
    [
        ("2", "6", "4 writable but 2 readable"),
        ("4", "2", "but 0 readable"),
        ("4", "4", "read-only"),
    ],
)
def test_a_topic_that_loses_or_rejects_events_is_reported(readable, permission, problem):
    topic = unique("events")
    fields = {"topic": topic, "defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG"}
    fields |= {"readQueueNums": readable, "writeQueueNums": "4", "perm": permission}
    remoting.request(broker_port(), remoting.RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
    manager = an_event_manager(topic)
    assert holds(lambda: problem in str(manager.diagnose([topic])), dt.timedelta(seconds=10))

    (finding,) = manager.diagnose([topic])

    assert (finding.check, finding.severity) == ("topics", "error")
    assert problem in finding.problem
    assert finding.fix.endswith(f"-b {broker_port().address} -t {topic} -r 4 -w 4 -p 6")


def test_a_topic_that_is_paused_to_add_queues_is_not_simply_opened():
    topic = unique("events")
    fields = {"topic": topic, "defaultTopic": "TBW102", "topicFilterType": "SINGLE_TAG"}
    fields |= {"readQueueNums": "4", "writeQueueNums": "2", "perm": "4"}
    remoting.request(broker_port(), remoting.RequestCode.UPDATE_AND_CREATE_TOPIC, fields)
    manager = an_event_manager(topic)
    assert holds(lambda: "read-only" in str(manager.diagnose([topic])), dt.timedelta(seconds=10))

    (finding,) = manager.diagnose([topic])

    assert '"Add queues" or "Remove queues"' in finding.fix
    assert "-w 4" not in finding.fix
    assert finding.fix.endswith(f"-t {topic} -r 4 -w 2 -p 6")


def test_an_unreachable_broker_is_reported_once(topic):
    host, _, port = servers.rocketmq_name_server().partition(":")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{closed.getsockname()[1]}"
        with renaming_name_server((host, int(port)), broker_port().address, address) as renaming:
            manager = an_event_manager(topic, name_server=f"127.0.0.1:{renaming[1]}")

            _, finding = manager.diagnose([topic, unique("missing")])

    assert finding.check == "broker"
    assert f"cannot reach broker broker-a at {address}" in finding.problem
