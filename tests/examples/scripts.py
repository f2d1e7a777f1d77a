"""Runs an example script, and compares its functions with those of a guide."""

import ast
import subprocess
import sys
from pathlib import Path

from tests.support.script import child_environment


def run_example(script: Path, argument: str, *, folder: Path, **variables: str) -> list[str]:
    """Return the lines that it prints. It must succeed without a warning."""
    environment = child_environment(ROCKETMQ_CLIENT_LOG_DIR=str(folder))
    environment.pop("DATABASE_URL", None)  # never a developer's own database
    done = subprocess.run(
        [sys.executable, "-W", "error", script, argument],
        cwd=folder,
        env=environment | variables,
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr == ""
    return done.stdout.splitlines()


def function_source(name: str, source: str) -> str:
    """Return a top-level function, without its comments and layout."""
    functions = [node for node in ast.parse(source).body if isinstance(node, ast.FunctionDef)]
    return next(ast.unparse(node) for node in functions if node.name == name)
