"""Takes the service through the steps, and judges it after each."""

import contextlib
import subprocess
import tempfile
from collections.abc import Collection
from pathlib import Path
from typing import Any

from tests.acceptance.e2e.lifecycle.audit import VIOLATIONS, work_in_flight
from tests.acceptance.e2e.lifecycle.commands import Command
from tests.acceptance.e2e.lifecycle.scenario import Scenario
from tests.acceptance.e2e.lifecycle.steps import STEPS
from tests.support.script import ROOT

_BUILD = ROOT / "build" / "e2e"


def run_lifecycle(
    steps: Collection[str] = tuple(STEPS), omitted: Command | None = None
) -> dict[str, Any]:
    """Run the steps until one fails, and return the figures. The logs stay in ``build/e2e``."""
    _BUILD.mkdir(parents=True, exist_ok=True)
    folder = Path(tempfile.mkdtemp(prefix="lifecycle-", dir=_BUILD))
    in_flight: dict[str, dict[str, int]] = {}
    problems = [
        f"{command.guide} no longer has `{command.text}`"
        for command in Command
        if not command.is_in_guide()
    ]
    with contextlib.closing(contextlib.ExitStack()) as stack:  # drops databases after errors too
        scenario = Scenario(stack, folder, omitted)
        with contextlib.closing(scenario.deployment) as deployment:
            deployment.create_tables()
            if "restore" in steps and "add_broker" not in steps:
                scenario.change_release(topic=scenario.topic)
                deployment.follow(Command.CREATE_TOPICS)
            deployment.start()
            for step in sorted(set(steps), key=list(STEPS).index):
                failures = _run_step(scenario, step)
                in_flight[step] = scenario.in_flight
                if failures:
                    problems += [f"{step}: {failure}" for failure in failures]
                    break
        return {
            "steps": len(in_flight),
            **scenario.judge(),
            "in_flight": in_flight,
            "logs": str(folder.relative_to(ROOT)),
            "problems": problems,
        }


def _run_step(scenario: Scenario, step: str) -> list[str]:
    deployment = scenario.deployment
    scenario.in_flight = {}
    try:
        STEPS[step](scenario)
        scenario.drain()
        deployment.execute("pragmatic-ddd", "status", "--check")
        deployment.execute("pragmatic-ddd", "doctor", "--strict")
    except (TimeoutError, ChildProcessError, subprocess.TimeoutExpired) as error:
        deployment.problems.append(f"{error}; unfinished: {work_in_flight(scenario.engine)}")
    figures = scenario.judge()
    violated = [f"{name} is {figures[name]}, not 0" for name in VIOLATIONS if figures[name]]
    return violated + deployment.problems
