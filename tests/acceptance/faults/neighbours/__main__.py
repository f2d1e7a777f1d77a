"""Execute the named runs and print their figures as JSON."""

import sys

from tests.acceptance.faults.durable.command_line import main
from tests.acceptance.faults.durable.part import LOCAL
from tests.acceptance.faults.neighbours.part import DATABASES, run_neighbours
from tests.acceptance.faults.neighbours.scenarios import SCENARIOS

if __name__ == "__main__":
    sys.exit(main("neighbours", run_neighbours, SCENARIOS, [LOCAL], DATABASES))
