"""A suite that runs without pytest."""

# ruff: noqa: E402
import sys
import unittest

sys.modules["pytest"] = None  # as if it were not installed
from pragmatic_ddd_pytest import OutboxTester, assert_events
from tests.adapters.pytest_plugin.programs.club import Greet, app, join


class GreetingTest(unittest.TestCase):
    def test_a_member_is_greeted(self):
        outbox = self.enterContext(OutboxTester(app))
        join("ann")
        assert_events(outbox.deliver(), [Greet(aggregate_id="ann")])
