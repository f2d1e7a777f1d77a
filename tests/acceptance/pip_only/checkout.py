"""Runs the checkout example from a new environment that has no RocketMQ client."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.acceptance.e2e.checkout.run import Installation, broken_rules, run_checkout
from tests.services.catalogue import services
from tests.services.process import run
from tests.support.script import ROOT

_ORDERS = 200
_EXAMPLE_REQUIREMENTS = ("alembic", "fastapi", "uvicorn")
# Both RocketMQ clients install the package "rocketmq".


def check_checkout(wheel: Path, folder: Path) -> bool:
    """Run the scenario on the servers of ``make services``, and return whether it passed."""
    installation = _install(wheel, folder)
    _check_imports(installation)
    for service in services(["postgresql", "rocketmq"]):
        service.start()
    figures = run_checkout(_ORDERS, kill_rounds=1, installation=installation)
    problems = broken_rules(figures, _ORDERS)
    print(f"{'FAILED' if problems else 'ok':7}checkout   {json.dumps(figures)}", flush=True)
    for problem in problems:
        print(f"checkout: {problem}", file=sys.stderr)
    return not problems


def _install(wheel: Path, folder: Path) -> Installation:
    shutil.rmtree(folder, ignore_errors=True)
    # In the repository's root, the services would import the source instead of the wheel.
    shutil.copytree(ROOT / "examples/checkout", folder / "examples/checkout")
    log = folder / "log"
    python = folder / "venv/bin/python"
    run([sys.executable, "-m", "venv", str(folder / "venv")], log=log)
    requirements = [f"{wheel}[cli,postgresql]", *_EXAMPLE_REQUIREMENTS]
    run([str(python), "-I", "-m", "pip", "install", *requirements], log=log)
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder)}
    return Installation(python=python, root=folder, driver="psycopg", environment=environment)


def _check_imports(installation: Installation) -> None:
    # With -c, the current folder is on the path, as it is for the processes of the scenario.
    program = Path(__file__).parent / "programs" / "check_imports.py"
    command = [str(installation.python), "-c", program.read_text()]
    subprocess.run(command, cwd=installation.root, env=installation.environment, check=True)
