"""Runs the wire tests of tests/compat in the environment that has the gRPC client."""
# ruff: noqa: F401

import pytest

from tests.compat.conftest import broker
from tests.compat.test_cloudevents_sdk import (
    test_an_invalid_envelope_is_dead_lettered,
    test_sdk_events_are_consumed,
)
from tests.compat.test_messages import (
    test_current_messages_contain_everything_that_released_ones_did,
    test_released_messages_are_consumed,
)
from tests.compat.test_redrive import test_a_redriven_dead_letter_is_handled_once

pytestmark = pytest.mark.service("rocketmq-grpc")


@pytest.fixture
def broker_name():
    return "rocketmq-grpc"
