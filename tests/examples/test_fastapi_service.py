"""The FastAPI project works when it is copied, and its guide quotes it correctly."""

import re
import secrets
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import httpx
import pytest

from tests.docs.page import python_blocks
from tests.support import servers
from tests.support.databases import own_database
from tests.support.script import ROOT, child_environment
from tests.support.waiting import eventually

_EXAMPLE = ROOT / "examples/fastapi_service"
_GUIDE = ROOT / "docs/how-to/fastapi.md"
_APP = "--app=shop.composition_root:app"
_LOGGED_WARNING = re.compile(r"\b(WARNING|ERROR|CRITICAL)\b|Warning:")


@attrs.frozen
class Project:
    """A copy of the example outside the repository."""

    folder: Path
    variables: dict[str, str] = attrs.field(factory=dict)

    def run(self, module: str, *arguments: str) -> str:
        with self.started(module, *arguments) as process:
            assert process.wait(timeout=100) == 0, self.log(module)
        return self.log(module)

    @contextmanager
    def started(self, module: str, *arguments: str) -> Iterator[subprocess.Popen[bytes]]:
        """Run a module until the block ends, and check that it has logged no warning."""
        with (self.folder / f"{module}.log").open("wb") as log:
            process = subprocess.Popen(
                [sys.executable, "-m", module, *arguments],
                cwd=self.folder,
                env=child_environment(**self.variables),
                stdout=log,
                stderr=log,
            )
        try:
            yield process
        finally:
            process.terminate()
            process.wait(timeout=60)
        assert not _LOGGED_WARNING.search(self.log(module)), self.log(module)

    def wait_for_log(self, module: str, pattern: str) -> str:
        eventually(
            lambda: re.search(pattern, self.log(module)), lambda: self.log(module), seconds=60
        )
        return re.findall(pattern, self.log(module))[0]

    def log(self, module: str) -> str:
        return (self.folder / f"{module}.log").read_text(encoding="utf-8")


@pytest.fixture
def project(tmp_path: Path) -> Project:
    local_files = shutil.ignore_patterns(".*", "__pycache__", "*.db*")
    return Project(shutil.copytree(_EXAMPLE, tmp_path / "my-shop", ignore=local_files))


def test_its_tests_pass_without_touching_its_database(project: Project) -> None:
    # Starlette's test client prefers httpx2 to the locked httpx.
    filters = ["-Werror", "-Wignore:Using `httpx` with `starlette.testclient`"]

    project.run("pytest", "--log-cli-level=WARNING", *filters)

    assert not (project.folder / "shop.db").exists()


@pytest.mark.parametrize(
    ("database", "has_broker"),
    [
        ("sqlite", False),
        pytest.param(
            "mariadb", True, marks=[pytest.mark.service("mariadb", "rocketmq"), pytest.mark.slow]
        ),
        pytest.param(
            "postgresql", False, marks=[pytest.mark.service("postgresql"), pytest.mark.slow]
        ),
    ],
)
def test_a_worker_handles_the_orders_of_the_web_server(
    project: Project, database: str, has_broker: bool
) -> None:
    with own_database(database, project.folder) as url:
        project.variables.update(SHOP_DATABASE_URL=url, SHOP_ROLES="write")
        project.run("alembic", "upgrade", "head")
        if has_broker:
            name = f"shop-{secrets.token_hex(4)}"
            project.variables.update(
                SHOP_BROKER_URL=f"rocketmq://{servers.rocketmq_name_server()}",
                SHOP_TOPIC=name,
                ROCKETMQ_CONSUMER_GROUP=name,
            )
            project.run("pragmatic_ddd_cli", "topics", "create", _APP)

        with project.started("pragmatic_ddd_cli", "run", _APP):
            project.wait_for_log("pragmatic_ddd_cli", "application started")
            with project.started("uvicorn", "shop.api:api", "--port=0"):
                _buy_a_teapot(project.wait_for_log("uvicorn", r"running on (\S+) "))
            project.wait_for_log("pragmatic_ddd_cli", "receipt for order-1")


def _buy_a_teapot(address: str) -> None:
    order = {"id": "order-1", "product": "teapot"}
    with httpx.Client(base_url=address, timeout=60, trust_env=False) as client:
        assert client.get("/healthz").json()["live"]
        assert client.post("/orders", json=order | {"product": "x" * 41}).status_code == 422
        assert client.post("/orders", json=order).status_code == 201
        assert client.post("/orders", json=order).status_code == 409
        assert client.post("/orders/order-1/payment").status_code == 200
        eventually(lambda: client.get("/orders/order-1").json()["status"] == "packed", seconds=60)


def test_a_generated_migration_has_sorted_imports(project: Project) -> None:
    pytest.importorskip("ruff")

    project.run("alembic", "revision", "-m", "Add a column")

    project.run("ruff", "check", "--select=I", "migrations")


def test_it_installs_the_wheel_of_this_version() -> None:
    library = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    example = tomllib.loads((_EXAMPLE / "pyproject.toml").read_text(encoding="utf-8"))["project"]

    (requirement,) = [line for line in example["dependencies"] if "pragmatic" in line]

    wheel = f"pragmatic_ddd-{library['version']}-py3-none-any.whl"
    assert requirement.endswith(f" @ {{root:uri}}/vendor/{wheel}")


def test_the_excerpts_in_the_guide_equal_the_files() -> None:
    excerpts = [block for block in python_blocks(_GUIDE) if not block.is_run]

    assert excerpts
    for excerpt in excerpts:
        comment, _, code = excerpt.source.partition("\n")
        file = _EXAMPLE / comment.removeprefix("# ")
        assert f"\n{code}" in file.read_text(encoding="utf-8"), f"{_GUIDE}:{excerpt.line}"
