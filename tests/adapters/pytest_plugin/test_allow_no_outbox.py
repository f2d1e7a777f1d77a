"""The pytest option that lets model tests commit in a process that has an application."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.script import child_environment


@pytest.mark.extended
@pytest.mark.parametrize(
    ("value", "expected"), [("true", "1 passed"), ("false", "database has no outbox table")]
)
def test_a_model_test_commits_to_its_own_database_only_with_the_option(tmp_path, value, expected):
    shutil.copy(Path(__file__).parent / "programs/model_suite.py", tmp_path / "test_models.py")
    (tmp_path / "pytest.ini").write_text(f"[pytest]\npragmatic_ddd_allow_no_outbox = {value}")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "pragmatic_ddd_pytest", "--tb=line"],
        cwd=tmp_path,
        env=child_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        check=False,
    )

    assert expected in done.stdout, done.stdout + done.stderr
