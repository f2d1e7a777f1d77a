"""The pytest option that keeps a suite from running real jobs."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.script import child_environment


@pytest.mark.extended
def test_an_application_takes_no_roles_even_if_conftest_starts_it(tmp_path):
    shutil.copy(Path(__file__).parent / "programs/no_roles_suite.py", tmp_path / "test_shop.py")
    (tmp_path / "conftest.py").write_text("import test_shop")
    (tmp_path / "pytest.ini").write_text("[pytest]\npragmatic_ddd_no_roles = true")

    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "pragmatic_ddd_pytest"],
        cwd=tmp_path,
        env=child_environment(PYTEST_DISABLE_PLUGIN_AUTOLOAD="1"),
        capture_output=True,
        text=True,
        check=False,
    )

    assert "3 passed" in done.stdout, done.stdout + done.stderr
