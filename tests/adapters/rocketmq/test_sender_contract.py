"""The broker contracts with the built-in sender. Consumers use the native client."""

import functools

import pytest

from pragmatic_ddd.testing.broker.publishing import (
    BrokerPublishingContract,
    BrokerRefusingContract,
)
from tests.adapters.rocketmq import test_broker_contract as native

_PUBLISHING = {*vars(BrokerPublishingContract), *vars(BrokerRefusingContract)}


@pytest.mark.service("rocketmq")
class TestBuiltinSender(native.TestRocketMq):
    @pytest.fixture
    def broker(self):
        with native.gated_broker(sender="builtin") as broker:
            yield broker


def _as_slow(test):
    """Wrap a test, because a mark on the inherited function would apply to every broker."""

    @functools.wraps(test)
    def wrapper(*arguments, **fixtures):
        return test(*arguments, **fixtures)

    wrapper.pytestmark = [*getattr(test, "pytestmark", ()), pytest.mark.slow.mark]
    return wrapper


for _name in dir(TestBuiltinSender):
    if _name.startswith("test_") and _name not in _PUBLISHING:
        setattr(TestBuiltinSender, _name, _as_slow(getattr(TestBuiltinSender, _name)))
