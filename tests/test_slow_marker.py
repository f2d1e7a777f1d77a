"""A test that backs a documented guarantee cannot be taken out of CI by marking it slow."""

import subprocess
import sys

import pytest

from tests.acceptance.guards.guard import Guard
from tests.script import child_environment


@pytest.mark.parametrize(
    ("name", "status"),
    [
        (Guard.all()[0].test.partition("[")[0].rpartition("::")[2], pytest.ExitCode.USAGE_ERROR),
        ("test_that_is_not_cited", pytest.ExitCode.NO_TESTS_COLLECTED),
    ],
    ids=["cited", "not cited"],
)
def test_only_a_test_that_is_not_cited_can_be_slow(tmp_path, name, status):
    (tmp_path / "test_a.py").write_text(f"import pytest\n@pytest.mark.slow\ndef {name}(): ...\n")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "tests.conftest", "-m", "not slow"],
        cwd=tmp_path,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == status, done.stdout + done.stderr
    assert (name in done.stderr) == (status == pytest.ExitCode.USAGE_ERROR)
