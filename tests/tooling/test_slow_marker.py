"""A test that backs a documented guarantee cannot be taken out of CI by marking it slow."""

import re
import subprocess
import sys

import pytest

from tests.acceptance.guards.guard import Guard
from tests.support.script import ROOT, child_environment
from tests.tooling.redundant_variants import VARIANTS


@pytest.mark.parametrize(
    ("name", "status"),
    [
        (Guard.all()[0].test.partition("[")[0].rpartition("::")[2], pytest.ExitCode.USAGE_ERROR),
        ("test_that_is_not_cited", pytest.ExitCode.NO_TESTS_COLLECTED),
    ],
    ids=["cited", "not cited"],
)
@pytest.mark.extended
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


@pytest.mark.extended
def test_a_redundant_binding_is_slow_even_for_a_test_that_is_cited_on_another_binding():
    file = "tests/contracts/test_outbox_store.py"
    cited = {guard.test.partition("[")[0] for guard in Guard.all() if guard.test.startswith(file)}
    options = ["--collect-only", "-q", "-p", "no:cacheprovider", "-m", "not slow"]

    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, file],
        cwd=ROOT,
        env=child_environment(),
        capture_output=True,
        text=True,
        check=True,
    )

    selected = {line.partition("[")[0] for line in done.stdout.splitlines()}
    test = "test_a_claim_lasts_as_long_as_its_lease"
    assert f"{file}::TestPostgreSql::{test}" in cited
    assert cited <= selected
    assert f"{file}::TestAiomysql::{test}" not in selected


def test_every_redundant_variant_names_an_existing_test():
    """Otherwise renaming a test would silently bring its variants back into CI."""
    files = {str(path.relative_to(ROOT / "tests")): path for path in ROOT.glob("tests/**/*.py")}
    contracts = "".join(path.read_text() for path in ROOT.glob("pragmatic_ddd/testing/**/*.py"))
    contracts += (ROOT / "adapters/pragmatic_ddd_pytest/broker_adapter.py").read_text()
    broker_suites = "".join(path.read_text() for path in ROOT.glob("tests/broker_suites/*.py"))
    missing = []
    for file, tests in VARIANTS.items():
        source = "".join(path.read_text() for name, path in files.items() if re.match(file, name))
        if not source:
            missing.append(file)
        if "Contract" in source:
            source += contracts
        if "tests.broker_suites" in source:
            source += broker_suites
        names = re.findall(r"test_\w+", " ".join(tests))
        missing += [f"{file}::{name}" for name in names if f"def {name}" not in source]

    assert missing == []
