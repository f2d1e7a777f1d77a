"""A test that backs a documented guarantee cannot be taken out of CI by marking it slow."""

import re
import subprocess
import sys

import pytest

from tests.acceptance.guards.guard import Guard
from tests.script import ROOT, child_environment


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


def test_a_redundant_variant_is_slow_unless_its_test_is_cited():
    file = "tests/contracts/test_outbox_store.py"
    cited = {guard.test.rpartition("::")[2] for guard in Guard.all() if guard.test.startswith(file)}
    options = ["--collect-only", "-q", "-p", "no:cacheprovider", "-m", "not slow"]

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, file],
        cwd=ROOT,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=True,
    )

    kept, reduced = (
        set(re.findall(rf"::{binding}::(\w+)", done.stdout))
        for binding in ("TestPostgreSql", "TestAiomysql")
    )
    assert cited <= reduced < kept
