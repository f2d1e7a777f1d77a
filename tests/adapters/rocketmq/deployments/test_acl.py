"""The built-in consumer with the fewest permissions, under ACL 1.0 and 2.0."""

import json
import logging

import pytest

from pragmatic_ddd_rocketmq import RocketMqStartError
from pragmatic_ddd_rocketmq.config import remoting_client
from pragmatic_ddd_rocketmq_remoting.connection import request
from pragmatic_ddd_rocketmq_remoting.protocol import Credentials
from pragmatic_ddd_rocketmq_remoting.queues import queues_of
from tests.adapters.rocketmq.deployments.group import MARKS, Group, wait_for
from tests.services.port import HOST
from tests.services.rocketmq import VERSION_4
from tests.services.rocketmq_cluster import acl_settings, disposable_cluster
from tests.support.shops.rocketmq import an_event_manager, unique

pytestmark = MARKS

_CREATE_USER, _CREATE_ACL = 3001, 3006
_SECRET = "test-secret"
_ADMINISTRATOR = {"access_key": "administrator", "secret_key": _SECRET}


def _warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


def _diagnose_publisher(group, access_key):
    settings = group.settings | {"access_key": access_key}
    return an_event_manager(group.topic, **settings).diagnose([group.topic])


def test_acl_1_needs_only_the_permission_to_subscribe(tmp_path, caplog):
    accounts_file = tmp_path / "broker-a" / "conf" / "plain_acl.yml"
    (accounts_file.parent / "acl").mkdir(parents=True)
    # The set-up requests are unsigned. The broker reloads the file when it changes.
    accounts_file.write_text(json.dumps({"globalWhiteRemoteAddresses": ["127.0.0.1"]}))
    with disposable_cluster(tmp_path, VERSION_4) as cluster:
        cluster.add_broker("broker-a", {"aclEnable": "true"})
        with Group(cluster, **_ADMINISTRATOR) as group:
            denied = {"secretKey": _SECRET, "defaultTopicPerm": "DENY", "defaultGroupPerm": "DENY"}
            subscribe = {"topicPerms": [f"{group.topic}=SUB"], "groupPerms": [f"{group.name}=SUB"]}
            accounts = [
                {"accessKey": "administrator", "secretKey": _SECRET, "admin": True},
                {"accessKey": "subscriber", **denied, **subscribe},
                {"accessKey": "outsider", **denied},
            ]
            accounts_file.write_text(json.dumps({"accounts": accounts}))
            wait_for(lambda: not cluster.brokers["broker-a"].server.answers(), "the new accounts")

            group.hand_over(access_key="subscriber")

            assert group.verify() == 0
            assert _warnings(caplog) == []
            (finding,) = _diagnose_publisher(group, "subscriber")
            assert f"may not publish to topic {group.topic}" in finding.problem
            for account in ({"access_key": "outsider"}, {"secret_key": "wrong-secret"}):
                with pytest.raises(RocketMqStartError, match=r"denied.*SUB permission"):
                    group.join("denied", **account)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    providers = "org.apache.rocketmq.auth.authorization.provider"
    settings = acl_settings(**_ADMINISTRATOR)
    settings |= {
        "authorizationEnabled": "true",
        "authorizationProvider": f"{providers}.DefaultAuthorizationProvider",
        "authorizationMetadataProvider": f"{providers}.LocalAuthorizationMetadataProvider",
        "authorizationWhitelist": settings["authenticationWhitelist"],
    }
    with disposable_cluster(tmp_path_factory.mktemp("rocketmq-cluster")) as cluster:
        cluster.add_broker("broker-a", settings)
        yield cluster


@pytest.fixture
def group(cluster):
    with Group(cluster, **_ADMINISTRATOR) as group:
        yield group


def _user(cluster, resources_by_actions):
    """Create a user without ``mqadmin``, whose own timeout can expire on a busy machine."""
    name = unique("user")
    user = {"username": name, "password": _SECRET, "userType": "Normal"}
    entries = [
        {"resource": resource, "actions": actions.split(","), "decision": "Allow"}
        for actions, resources in resources_by_actions.items()
        for resource in resources.split(",")
    ]
    acl = {"subject": f"User:{name}", "policies": [{"policyType": "Custom", "entries": entries}]}
    for code, fields, body in (
        (_CREATE_USER, {"username": name}, user),
        (_CREATE_ACL, {"subject": acl["subject"]}, acl),
    ):
        response = request(
            (HOST, cluster.brokers["broker-a"].server.ports[0].number),
            code,
            fields,
            body=json.dumps(body).encode(),
            timeout_seconds=60,
            credentials=Credentials(**_ADMINISTRATOR),
        )
        assert response.code == 0, response.error
    return name


def test_acl_2_needs_only_the_permissions_to_read_and_to_write_dead_letters(group, caplog):
    permissions = {
        "Sub,Get": f"Topic:{group.topic}",  # Get lets a new group find the end of a queue
        "Sub": f"Group:{group.name}",
        "Pub": f"Topic:{group.name}-dead-letter",
    }
    user = _user(group.cluster, permissions)

    group.dead_letter(access_key=user)
    group.hand_over(access_key=user)

    assert group.verify() == 0
    assert [text for text in _warnings(caplog) if "cannot" in text] == []


def test_doctor_finds_a_missing_permission_to_publish_and_stores_nothing(group):
    letters = f"{group.name}-dead-letter"
    publisher = _user(group.cluster, {"Pub": f"Topic:{group.topic}"})
    consumer = _user(group.cluster, {"Sub,Get": f"Topic:{group.topic},Group:{group.name}"})

    (as_publisher,) = _diagnose_publisher(group, consumer)
    (as_consumer,) = group.member(access_key=consumer).diagnose([group.topic])

    assert (as_publisher.check, as_publisher.severity) == ("topics", "error")
    assert f"may not publish to topic {group.topic}" in as_publisher.problem
    assert f"may not publish to topic {letters}" in as_consumer.problem
    assert _diagnose_publisher(group, publisher) == []
    queues = queues_of(remoting_client(group.member().config), group.topic)
    assert [len(queue.offsets()) for queue in queues] == [0] * len(group.aggregates)


def test_acl_2_fails_the_start_without_the_topic_or_the_group(group):
    for resource in (f"Topic:{group.topic}", f"Group:{group.name}"):
        user = _user(group.cluster, {"Sub": resource})

        with pytest.raises(RocketMqStartError, match=r"denied.*SUB permission"):
            group.join("denied", access_key=user)
