"""``make test-changed`` runs the tests that mirror the changed files."""

import subprocess
import sys

import pytest

from tests.support.script import ROOT
from tests.tooling.changed import main, select_files

_GRPC_TEST = "tests/adapters/rocketmq_grpc/test_client.py"
_PASSING = "def test_it(): ...\n"
_FAILING = "def test_it(): assert False\n"


@pytest.fixture
def repository(tmp_path, monkeypatch):
    """A repository with one commit, in which the tests of the core fail."""
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    for name in ("GIT_DIR", "GIT_INDEX_FILE", "GIT_WORK_TREE"):  # a hook of git sets them
        monkeypatch.delenv(name, raising=False)
    write(tmp_path, "pytest.ini")
    write(tmp_path, "pragmatic_ddd/domain/rules.py", "RULES = []\n")
    write(tmp_path, "tests/unit/domain/test_rules.py", _FAILING)
    write(tmp_path, "tests/adapters/redis/test_redis.py", _PASSING)
    write(tmp_path, _GRPC_TEST, _FAILING)
    git(tmp_path, "init")
    commit(tmp_path)
    return tmp_path


def write(root, name, text=""):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)


def git(root, *arguments):
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    subprocess.run(["git", *identity, *arguments], cwd=root, check=True, capture_output=True)


def commit(root):
    git(root, "add", ".")
    git(root, "commit", "--no-gpg-sign", "--message=change")


@pytest.mark.parametrize(
    ("changed", "folder"),
    [
        ("pragmatic_ddd/domain/aggregate.py", "tests/unit/domain"),
        ("pragmatic_ddd/errors.py", "tests/unit"),
        ("adapters/pragmatic_ddd_cli/status.py", "tests/adapters/cli"),
        ("adapters/pragmatic_ddd_console/templates/layout.html", "tests/adapters/console"),
        ("adapters/pragmatic_ddd_pytest/plugin.py", "tests/adapters/pytest_plugin"),
        ("adapters/pragmatic_ddd_rocketmq_remoting/protocol.py", "tests/adapters/rocketmq"),
    ],
)
def test_a_module_selects_the_files_of_the_nearest_mirrored_folder(changed, folder):
    expected = sorted(f"{folder}/{file.name}" for file in (ROOT / folder).glob("test_*.py"))

    assert select_files([changed, changed]) == expected != []


def test_every_adapter_has_a_mirrored_folder():
    modules = [path.relative_to(ROOT).as_posix() for path in ROOT.glob("adapters/*/__init__.py")]
    without_own_folder = select_files(["adapters/pragmatic_ddd_unknown/__init__.py"])

    assert [name for name in modules if select_files([name]) == without_own_folder] == []


def test_of_the_other_files_only_an_existing_test_file_is_selected():
    this_file = "tests/tooling/test_changed.py"
    others = ["README.md", "tests/support/waiting.py", "tests/unit/test_deleted.py"]

    assert select_files([this_file, *others]) == [this_file]


def test_without_changes_no_test_runs(repository, capfd):
    assert main([], repository) == 0
    assert "No tests" in capfd.readouterr().out


def test_an_unknown_base_is_an_error(repository, capfd):
    assert main(["mian"], repository) != 0
    assert "mian" in capfd.readouterr().err


@pytest.mark.extended
def test_an_untracked_module_runs_only_its_own_tests(repository, capfd):
    write(repository, "adapters/pragmatic_ddd_redis/client.py")

    assert main([], repository) == 0
    assert "1 passed" in capfd.readouterr().out


@pytest.mark.extended
def test_a_base_includes_the_old_folder_of_a_module_that_a_commit_has_moved(repository):
    git(repository, "mv", "pragmatic_ddd/domain/rules.py", "rules.py")
    commit(repository)

    assert main([], repository) == 0
    assert main(["HEAD~"], repository) == pytest.ExitCode.TESTS_FAILED


@pytest.mark.extended
def test_a_file_without_selected_tests_is_not_a_failure(repository):
    write(repository, "tests/test_empty.py")

    assert main([], repository) == 0


@pytest.mark.extended
def test_the_grpc_tests_run_in_their_own_environment(repository, monkeypatch, capfd):
    python = repository / "grpc-python"
    python.write_text(f'#!/bin/sh\necho "in .venv-grpc: $*"\nexec "{sys.executable}" "$@"\n')
    python.chmod(0o755)
    monkeypatch.setenv("PRAGMATIC_DDD_GRPC_PYTHON", str(python))
    write(repository, "adapters/pragmatic_ddd_rocketmq_grpc/client.py")
    write(repository, "adapters/pragmatic_ddd_redis/client.py")

    assert main([], repository) == pytest.ExitCode.TESTS_FAILED
    output = capfd.readouterr().out
    assert f"in .venv-grpc: -m pytest {_GRPC_TEST}\n" in output
    assert "1 passed" in output


def test_a_missing_grpc_environment_fails_and_names_the_fix(repository, monkeypatch, capfd):
    monkeypatch.setenv("PRAGMATIC_DDD_GRPC_PYTHON", str(repository / "missing"))
    write(repository, "adapters/pragmatic_ddd_rocketmq_grpc/client.py")

    assert main([], repository) == 1
    assert "make setup" in capfd.readouterr().err
