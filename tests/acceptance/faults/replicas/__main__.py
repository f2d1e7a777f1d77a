"""Execute the named runs and print their figures as JSON."""

import sys

from tests.acceptance.faults.durable.command_line import main
from tests.acceptance.faults.durable.part import LOCAL
from tests.acceptance.faults.replicas.part import run_failovers
from tests.acceptance.faults.replicas.scenarios import SCENARIOS

if __name__ == "__main__":
    sys.exit(main("replicas", run_failovers, SCENARIOS, ["rocketmq", LOCAL]))
