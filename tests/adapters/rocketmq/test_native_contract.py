"""The broker contracts with the native sender. CI runs those of publishing, and few others."""

import functools

import pytest

from pragmatic_ddd.testing.broker.publishing import (
    BrokerPublishingContract,
    BrokerRefusingContract,
)
from tests.adapters.rocketmq import test_broker_contract as builtin

_IN_CI = {
    *vars(BrokerPublishingContract),
    *vars(BrokerRefusingContract),
    "test_event_is_dead_lettered_after_max_attempts",
    "test_retry_skips_subscribers_that_already_succeeded",
}


@pytest.mark.service("rocketmq")
class TestNativeSender(builtin.TestRocketMq):
    @pytest.fixture
    def broker(self):
        with builtin.gated_broker(sender="native") as broker:
            yield broker


def _as_slow(test):
    """Wrap a test, because a mark on the inherited function would apply to every broker."""

    @functools.wraps(test)
    def wrapper(*arguments, **fixtures):
        return test(*arguments, **fixtures)

    wrapper.pytestmark = [*getattr(test, "pytestmark", ()), pytest.mark.slow.mark]
    return wrapper


for _name in dir(TestNativeSender):
    if _name.startswith("test_") and _name not in _IN_CI:
        setattr(TestNativeSender, _name, _as_slow(getattr(TestNativeSender, _name)))
