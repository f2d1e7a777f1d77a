"""The start reports an unsupported runtime and settings without effect."""

from tests.support.script import run_program
from tests.support.shops.rocketmq_grpc import an_event_manager


def test_the_start_raises_under_gevent():

    done = run_program("tests.adapters.rocketmq_grpc.programs.start:start_under_gevent")

    assert "RocketMqGrpcEventManager needs native threads, but gevent" in done.stderr


def test_a_delay_topic_without_a_delay_is_reported(caplog):
    with an_event_manager("events", delay_topic="later"):
        assert "rocketmq-grpc.delay-topic has no effect" in caplog.text
