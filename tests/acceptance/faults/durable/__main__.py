"""Execute the named runs and print their figures as JSON."""

import sys

from tests.acceptance.faults.durable.command_line import main
from tests.acceptance.faults.durable.part import LOCAL, run_cases
from tests.acceptance.faults.durable.scenarios import SCENARIOS
from tests.support.brokers.catalogue import NAMES

if __name__ == "__main__":
    sys.exit(main("durable", run_cases, SCENARIOS, (LOCAL, *NAMES)))
