"""The wheel's contents, and its installation outside the checkout.

`make dist` sets `PRAGMATIC_DDD_DIST` to the folder of the files to test. Without it, the tests
build their own.
"""

import importlib
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import venv
import zipfile
from pathlib import Path
from typing import Any

import pytest
from packaging.metadata import Metadata

from tests.support import servers
from tests.support.page import python_blocks

_ROOT = Path(__file__).parent.parent.parent
_ADAPTERS = sorted(path.parent.name for path in _ROOT.glob("adapters/*/__init__.py"))
_DIST = os.environ.get("PRAGMATIC_DDD_DIST")
_NO_INDEX = re.compile(r"Retrying \(Retry|Could not fetch URL|Failed to establish|timed out")


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if _DIST:
        return _only_file(Path(_DIST), "*.whl")
    folder = tmp_path_factory.mktemp("wheel")
    build = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation"]
    subprocess.run([*build, "--wheel-dir", str(folder), str(_ROOT)], check=True)
    return _only_file(folder, "*.whl")


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if _DIST:
        return _only_file(Path(_DIST), "*.tar.gz")
    folder = tmp_path_factory.mktemp("sdist")
    build = [sys.executable, "-m", "hatchling", "build", "--target", "sdist"]
    subprocess.run([*build, "--directory", str(folder)], check=True, cwd=_ROOT)
    return _only_file(folder, "*.tar.gz")


@pytest.fixture(scope="module")
def pyproject() -> dict[str, Any]:
    return tomllib.loads((_ROOT / "pyproject.toml").read_text())


def test_the_wheel_holds_the_core_and_the_adapters_and_nothing_else(wheel: Path) -> None:
    top_level = {name.split("/")[0] for name in _names_in(wheel)}

    assert {name for name in top_level if not name.endswith(".dist-info")} == {
        "pragmatic_ddd",
        *_ADAPTERS,
    }


@pytest.mark.parametrize("package", ["pragmatic_ddd", *_ADAPTERS])
def test_every_package_in_the_wheel_is_typed(wheel: Path, package: str) -> None:
    assert f"{package}/py.typed" in _names_in(wheel)


@pytest.mark.parametrize(
    "package", sorted({"pragmatic_ddd", *_ADAPTERS} - {"pragmatic_ddd_pytest"})
)
def test_pytest_does_not_warn_about_a_package_that_was_imported_before_it(package: str) -> None:
    """pytest rewrites every package of a distribution that has a plugin."""
    assert "PYTEST_DONT_REWRITE" in (importlib.import_module(package).__doc__ or "")


def test_the_wheel_holds_the_consoles_templates_and_stylesheet(wheel: Path) -> None:
    folder = _ROOT / "adapters"
    files = [*folder.glob("*_console/templates/*"), *folder.glob("*_console/static/*")]

    assert files
    assert {str(path.relative_to(folder)) for path in files} <= set(_names_in(wheel))


def test_the_wheel_carries_its_licence(wheel: Path) -> None:
    assert any(name.endswith(".dist-info/licenses/LICENSE") for name in _names_in(wheel))


def test_the_wheel_has_valid_metadata_with_the_version_and_the_readme(
    wheel: Path, pyproject: dict[str, Any]
) -> None:
    metadata = Metadata.from_email(_metadata_of(wheel), validate=True)

    assert str(metadata.version) == pyproject["project"]["version"]
    assert metadata.description_content_type == "text/markdown"
    assert metadata.description == (_ROOT / "README.md").read_text(encoding="utf-8")


@pytest.mark.slow
def test_the_sdist_has_the_metadata_of_the_wheel(sdist: Path, wheel: Path) -> None:
    top_folder = sdist.name.removesuffix(".tar.gz")

    with tarfile.open(sdist) as archive:
        metadata_file = archive.extractfile(f"{top_folder}/PKG-INFO")
        assert metadata_file is not None
        assert metadata_file.read() == _metadata_of(wheel)


def test_pyproject_lists_every_adapter(pyproject: dict[str, Any]) -> None:
    packages = pyproject["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]

    assert packages == ["pragmatic_ddd", *(f"adapters/{name}" for name in _ADAPTERS)]


def test_the_import_rules_know_every_adapter(pyproject: dict[str, Any]) -> None:
    rules = pyproject["tool"]["importlinter"]
    # Packages that share a layer, separated by "|", may not import each other.
    (layers,) = (
        contract["layers"]
        for contract in rules["contracts"]
        if "pragmatic_ddd" in contract.get("layers", ())
    )

    assert rules["root_packages"] == ["pragmatic_ddd", *_ADAPTERS]
    above_the_adapters = {f"pragmatic_ddd_{name}" for name in ("app", "cli", "console", "pytest")}
    other_layers = {*above_the_adapters, "pragmatic_ddd_cdc", "pragmatic_ddd_rocketmq_remoting"}
    assert " | ".join(adapter for adapter in _ADAPTERS if adapter not in other_layers) in layers


def test_the_extra_all_includes_every_compatible_extra(pyproject: dict[str, Any]) -> None:
    extras = pyproject["project"]["optional-dependencies"]
    in_the_place_of_another = {"rocketmq-grpc"}

    (everything,) = extras["all"]

    others = set(extras) - {"all"} - in_the_place_of_another
    assert everything == f"pragmatic-ddd[{','.join(sorted(others))}]"


def test_the_core_imports_attrs_and_the_standard_library_only(tmp_path: Path) -> None:
    script = Path(__file__).parent / "programs" / "import_the_core.py"

    imported = set(_run(sys.executable, str(script), cwd=tmp_path).split())

    assert imported <= {"attr", "attrs", "pragmatic_ddd"}


@pytest.mark.package_index
@pytest.mark.timeout(600)
def test_the_wheel_runs_the_quickstart_and_the_readme_in_an_environment_of_its_own(
    wheel: Path, tmp_path: Path
) -> None:
    venv.create(tmp_path / "venv")
    python = tmp_path / "venv" / "bin" / "python"
    _install(python, f"{wheel}[app]", folder=tmp_path)
    quickstart = str(shutil.copy(_ROOT / "examples" / "quickstart.py", tmp_path))
    example, root, job = python_blocks(_ROOT / "README.md")
    (tmp_path / "readme.py").write_text(f"{example.source}\n{root.source}")

    assert _run(str(python), quickstart, cwd=tmp_path).strip()
    assert _run(str(python), "readme.py", cwd=tmp_path) == example.prints + root.prints
    assert _run(
        str(python), "-c", "import pragmatic_ddd; print(pragmatic_ddd.__file__)", cwd=tmp_path
    ).startswith(str(tmp_path))

    (tmp_path / "receipts.py").write_text(job.source)

    assert _run(str(python), "receipts.py", cwd=tmp_path) == job.prints

    _install(python, f"{wheel}[cli]", folder=tmp_path)

    assert "status" in _run(str(python.with_name("pragmatic-ddd")), "--help", cwd=tmp_path)


def test_pytest_rewrites_only_the_contract_suites_of_the_wheel(wheel: Path, tmp_path: Path) -> None:
    """An editable installation lists no modules, so pytest rewrites none of them."""
    shutil.unpack_archive(wheel, tmp_path, "zip")
    shutil.copy(Path(__file__).parent / "programs" / "rewritten_modules.py", tmp_path)
    (tmp_path / "pragmatic_ddd_other").mkdir()
    (tmp_path / "pragmatic_ddd_other" / "test_adapter.py").touch()

    _run(sys.executable, "-m", "pytest", "rewritten_modules.py", cwd=tmp_path)


def _only_file(folder: Path, pattern: str) -> Path:
    files = list(folder.glob(pattern))
    assert len(files) == 1, f"expected one {pattern} in {folder}, got {files}"
    return files[0].resolve()


def _metadata_of(wheel: Path) -> bytes:
    with zipfile.ZipFile(wheel) as archive:
        (name,) = (name for name in archive.namelist() if name.endswith(".dist-info/METADATA"))
        return archive.read(name)


def _names_in(wheel: Path) -> list[str]:
    with zipfile.ZipFile(wheel) as archive:
        return archive.namelist()


def _install(python: Path, *requirements: str, folder: Path) -> None:
    """Install requirements and the locked versions of what they need."""
    constraints = folder / "constraints.txt"
    locked = (_ROOT / "requirements" / "dev.txt").read_text()
    constraints.write_text("\n".join(re.findall(r"^[\w.-]+==[^\\\n]+", locked, re.MULTILINE)))
    # Use this environment's pip, and skip compiling modules that are imported only once.
    pip = [sys.executable, "-m", "pip", "--python", str(python)]
    install = [*pip, "install", "--quiet", "--no-compile", "--constraint", str(constraints)]
    done = subprocess.run(
        [*install, *requirements], capture_output=True, text=True, check=False, cwd=folder
    )
    unreachable = done.returncode != 0 and _NO_INDEX.search(done.stderr)
    if unreachable and not servers.is_required("package_index"):
        pytest.skip("needs a package index")
    assert done.returncode == 0, done.stderr


def _run(*command: str, cwd: Path) -> str:
    """Run a command outside the clone; returns what it printed."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        command, capture_output=True, text=True, check=False, cwd=cwd, env=environment
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_no_message_installs_the_unpublished_package_by_name():
    sources = [*_ROOT.glob("pragmatic_ddd/**/*.py"), *_ROOT.glob("adapters/**/*.py")]

    assert [path for path in sources if b"pragmatic-ddd[" in path.read_bytes()] == []
