"""Measure each broker in a process of its own, with the interpreter that has its client."""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from typing import NoReturn

import attrs

from pragmatic_ddd_rocketmq import leave_process
from tests.benchmarks.findings import Findings
from tests.support.brokers.catalogue import NAMES, broker
from tests.support.costs.databases import BenchError

SERVICES = ("kafka", "rabbitmq", "redis", "rocketmq")


def measure_each(module: str, *, quick: bool, names: Sequence[str] = NAMES) -> Findings:
    """Run a module that calls ``report`` once for each broker."""
    findings = Findings()
    for name in names:
        command = [str(broker(name).python), "-m", module, name, *["--quick"] * quick]
        done = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False)
        if done.returncode:
            raise BenchError(f"{module} failed on {name} with exit code {done.returncode}")
        findings.add(Findings(**json.loads(done.stdout.splitlines()[-1])))
    return findings


def report(measure: Callable[..., Findings]) -> NoReturn:
    """Measure the broker that the command line names, print the findings, and exit."""
    name, *options = sys.argv[1:]
    print(json.dumps(attrs.asdict(measure(name, quick="--quick" in options))), flush=True)
    if name == "rocketmq":
        leave_process(0)  # the handwritten baseline's librocketmq consumer cannot be shut down
    sys.exit(0)
