"""What can be wrong with the native library, and what a user reads then."""

import importlib.metadata
import shutil
import subprocess
from pathlib import Path

import pytest

from pragmatic_ddd_rocketmq import client
from pragmatic_ddd_rocketmq.client import LIBRARY_VARIABLE, load_native_library
from pragmatic_ddd_rocketmq.errors import NativeLibraryError
from tests.support import servers
from tests.support.script import run_program

_PROGRAMS = "tests.adapters.rocketmq.programs.client"

needs_library = pytest.mark.skipif(
    servers.rocketmq_library() is None, reason="needs librocketmq; fetch it with: make services"
)


@pytest.fixture(autouse=True)
def _nothing_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "_loaded", None)


def test_missing_library_file_error_says_what_to_install() -> None:
    with pytest.raises(
        NativeLibraryError, match=r"no librocketmq at /nowhere.*rocketmq-client-cpp"
    ):
        load_native_library(Path("/nowhere/librocketmq.so"))


def test_the_environment_names_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(LIBRARY_VARIABLE, "/nowhere/else.so")

    with pytest.raises(NativeLibraryError, match=r"/nowhere/else\.so"):
        load_native_library()


@pytest.mark.extended
def test_missing_library_error_says_what_to_install(tmp_path: Path) -> None:
    result = run_program(f"{_PROGRAMS}:load_without_a_library", variables={LIBRARY_VARIABLE: ""})

    assert (
        "NativeLibraryError rocketmq dynamic library not found; install Apache's" in result.stdout
    )


@pytest.mark.extended
def test_invalid_library_file_cannot_be_loaded(tmp_path: Path) -> None:
    broken = tmp_path / "librocketmq.so"
    broken.write_text("not a library")

    result = run_program(f"{_PROGRAMS}:load_a_file", variables={"FILE": str(broken)})

    assert "NativeLibraryError cannot load librocketmq" in result.stdout
    assert "rocketmq-client-cpp" in result.stdout


@pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler")
@pytest.mark.extended
def test_wrong_library_is_detected(tmp_path: Path) -> None:
    other = tmp_path / "librocketmq.so"
    source = tmp_path / "other.c"
    source.write_text("int CreateMessage(void) { return 0; }")
    subprocess.run(["cc", "-shared", "-o", str(other), str(source)], check=True)

    result = run_program(f"{_PROGRAMS}:load_a_file", variables={"FILE": str(other)})

    assert "NativeLibraryError" in result.stdout
    assert "too old or not RocketMQ's C++ client" in result.stdout


@pytest.mark.extended
def test_unsupported_platform_is_reported() -> None:
    result = run_program(f"{_PROGRAMS}:load_on_windows")

    assert "NativeLibraryError rocketmq-python does not support Windows" in result.stdout


@pytest.mark.parametrize(
    ("installed", "reason"),
    [
        ({"rocketmq-python-client", "rocketmq-client-python"}, "both installed"),
        ({"rocketmq-python-client"}, "uninstall the first"),
    ],
)
def test_conflicting_client_is_reported(
    monkeypatch: pytest.MonkeyPatch, installed: set[str], reason: str
) -> None:
    def version(name: str) -> str:
        if name in installed:
            return "5.1.2"
        raise importlib.metadata.PackageNotFoundError(name)

    monkeypatch.setattr(importlib.metadata, "version", version)

    with pytest.raises(NativeLibraryError, match=reason):
        load_native_library()


@pytest.mark.extended
def test_without_the_python_package_the_extra_is_named() -> None:
    result = run_program(f"{_PROGRAMS}:load_without_the_package", variables={LIBRARY_VARIABLE: ""})

    assert "NativeLibraryError" in result.stdout
    assert 'pip install ".[rocketmq]"' in result.stdout


def test_log_folder_that_cannot_be_created_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "file"
    file.touch()

    with pytest.raises(NativeLibraryError, match="log folder"):
        load_native_library(log_folder=file / "logs")


@needs_library
@pytest.mark.extended
def test_a_library_that_was_loaded_before_is_returned_again() -> None:
    result = run_program(f"{_PROGRAMS}:load_twice")

    assert "/another.so is not used" in result.stdout
    assert result.stdout.splitlines()[-1] == "True", result.stderr


@needs_library
@pytest.mark.extended
def test_log_folder_is_created_and_used(tmp_path: Path) -> None:
    folder = tmp_path / "deep" / "logs"
    result = run_program(f"{_PROGRAMS}:write_logs", variables={"FOLDER": str(folder)})

    assert result.returncode == 0, result.stderr
    assert list(folder.glob("*.log*"))
