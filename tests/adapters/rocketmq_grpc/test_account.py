"""A proxy that asks for an account: a wrong one is an outage, told in clear words."""

import datetime as dt
import logging

import pytest

from pragmatic_ddd.errors import BrokerUnavailableError
from pragmatic_ddd_rocketmq_grpc import RocketMqGrpcStartError
from tests.support.shops.rocketmq_grpc import (
    OrderPaid,
    a_group,
    a_stored_event,
    a_topic,
    an_event_manager,
)

pytestmark = [pytest.mark.service("rocketmq-grpc"), pytest.mark.slow]


def test_invalid_credentials_are_an_outage(
    guarded_endpoint: str, caplog: pytest.LogCaptureFixture
) -> None:
    settings = {
        "endpoints": guarded_endpoint,
        "access_key": "nobody",
        "secret_key": "tiger-in-the-tank",
    }
    with (
        caplog.at_level(logging.DEBUG),
        an_event_manager(a_topic(), **settings) as manager,
        pytest.raises(BrokerUnavailableError, match=r"check rocketmq-grpc\.access-key") as caught,
    ):
        manager.publish_stored(a_stored_event())

    assert "tiger-in-the-tank" not in str(caught.value) + caplog.text


def test_diagnose_finds_a_wrong_account(guarded_endpoint):
    account = {"access_key": "nobody", "secret_key": "tiger-in-the-tank"}
    timeout = dt.timedelta(seconds=30)
    manager = an_event_manager("none", endpoints=guarded_endpoint, send_timeout=timeout, **account)

    (finding,) = manager.diagnose([])

    assert finding.check == "broker"
    assert finding.fix.startswith("correct rocketmq-grpc.access-key")
    assert "tiger-in-the-tank" not in str(finding)


def test_check_at_start_fails_without_credentials(guarded_endpoint: str) -> None:
    manager = an_event_manager(a_topic(), endpoints=guarded_endpoint, check_at_start=True)

    with pytest.raises(RocketMqGrpcStartError, match=r"check rocketmq-grpc\.access-key"):
        manager.start()


def test_a_consumer_with_invalid_credentials_does_not_start(guarded_endpoint):
    manager = an_event_manager(
        a_topic(),
        endpoints=guarded_endpoint,
        consumer_group=a_group(),
        access_key="unknown",
        secret_key="wrong-secret",
        send_timeout=dt.timedelta(seconds=30),
    )
    manager.register_subscriber("show", OrderPaid, print)

    with pytest.raises(RocketMqGrpcStartError, match=r"rocketmq-grpc\.access-key"):
        manager.start()
