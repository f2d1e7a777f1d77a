"""The code in the documentation runs and type-checks."""

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.docs.forked_pages import PRELOADED, run_in_fork
from tests.docs.mariadb_pages import page_databases
from tests.support import servers
from tests.support.page import UNEXPECTED_WARNING, program, python_blocks
from tests.support.script import child_environment

_ROOT = Path(__file__).parent.parent.parent
_READMES = [_ROOT / "README.md", _ROOT / "README.zh-CN.md"]
_PAGES = [
    *_READMES,
    *sorted((_ROOT / "docs").glob("**/*.md")),
    *sorted((_ROOT / "examples").glob("**/*.md")),
]
_PAGES_WITH_CODE = [page for page in _PAGES if python_blocks(page)]
_PYRIGHT_PAGES = [
    _ROOT / "README.md",
    *sorted((_ROOT / "docs/tutorial").glob("*.md")),
    _ROOT / "docs/how-to/flask-and-scripts.md",
    _ROOT / "docs/how-to/aggregates.md",
    _ROOT / "docs/how-to/composition-root.md",
    _ROOT / "docs/how-to/subscribers.md",
    _ROOT / "docs/how-to/from-celery.md",
]

# Starlette's test client prefers httpx2 to the locked httpx.
_WARNINGS = ["-W", "error", "-W", "ignore:Using `httpx` with `starlette.testclient`"]
_CELERY_IS_UNTYPED = '# mypy: disable-error-code="import-untyped, untyped-decorator"\n'
_ENVIRONMENTS = {"rocketmq-grpc": ["grpc-python"]}

# The pages that cannot run on MariaDB, and why.
_ONLY_ON_SQLITE = dict.fromkeys(
    ["README.md", "README.zh-CN.md"],
    "it prints the id after a rolled-back insert, which only SQLite uses again",
)
_MARIADB_PAGES = [
    page
    for page in _PAGES_WITH_CODE
    if "sqlite" in program(page) and str(page.relative_to(_ROOT)) not in _ONLY_ON_SQLITE
]


def _services(page: Path) -> list[str]:
    return sorted({block.service for block in python_blocks(page) if block.service})


def _cases() -> list[object]:
    cases: list[object] = []
    for page in _PAGES_WITH_CODE:
        name = str(page.relative_to(_ROOT))
        cases.append(pytest.param(page, [], id=name))
        for service in _services(page):
            marks = pytest.mark.service(service, *_ENVIRONMENTS.get(service, ()))
            cases.append(pytest.param(page, [service], id=f"{name}-{service}", marks=marks))
    return cases


@pytest.fixture(scope="module")
def preloaded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[subprocess.Popen[str]]:
    folder = tmp_path_factory.mktemp("preloaded")
    with subprocess.Popen(
        [sys.executable, *_WARNINGS, "-m", "tests.docs.forked_pages"],
        cwd=folder,
        env=_environment(folder),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:
        yield process


@pytest.mark.parametrize(("page", "services"), _cases())
def test_page_code_runs_and_prints_the_documented_output(
    page: Path, services: list[str], tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    if not services and f"from {PRELOADED} import" in program(page):
        exit_code, output = run_in_fork(request.getfixturevalue("preloaded"), page, tmp_path)
    else:
        exit_code, output = _run_in_new_process(page, services, tmp_path)

    assert exit_code == 0, output
    assert UNEXPECTED_WARNING not in output, output


@pytest.mark.service("mariadb")
@pytest.mark.parametrize("page", _MARIADB_PAGES, ids=lambda page: str(page.relative_to(_ROOT)))
def test_page_code_runs_on_mariadb(
    preloaded: subprocess.Popen[str], page: Path, tmp_path: Path
) -> None:
    with page_databases(servers.mariadb_url()) as url:
        exit_code, output = run_in_fork(preloaded, page, tmp_path, url)

    assert exit_code == 0, output
    assert UNEXPECTED_WARNING not in output, output


@pytest.mark.service("mariadb")
def test_a_page_that_works_only_on_sqlite_fails_on_mariadb(preloaded, tmp_path):
    page = tmp_path / "page.md"
    table = "sa.Table('notes', sa.MetaData(), sa.Column('text', sa.String()))"
    code = f"import sqlalchemy as sa\n{table}.create(sa.create_engine('sqlite:///shop.db'))"
    page.write_text(f"```python\n{code}\n```\n")

    with page_databases(servers.mariadb_url()) as url:
        exit_code, output = run_in_fork(preloaded, page, tmp_path, url)

    assert exit_code == 1
    assert "VARCHAR requires a length" in output


def test_a_page_that_prints_something_else_fails_in_a_fork(
    preloaded: subprocess.Popen[str], tmp_path: Path
) -> None:
    page = tmp_path / "page.md"
    page.write_text("```python\nprint(1 + 1)\n```\n\n```text\n3\n```\n")

    exit_code, output = run_in_fork(preloaded, page, tmp_path)

    assert exit_code == 1
    assert "printed\n2\n\ninstead of\n3" in output


def test_a_file_cannot_use_the_imports_of_the_rest_of_its_page(preloaded, tmp_path):
    page = tmp_path / "page.md"
    file = "<!-- file: shop.py -->\n```python\ndef folder():\n    return os.getcwd()\n```"
    page.write_text(f"```python\nimport os\n```\n\n{file}\n\n```python\nfolder()\n```\n")

    exit_code, output = run_in_fork(preloaded, page, tmp_path)

    assert exit_code == 1
    assert "NameError: name 'os' is not defined" in output


@pytest.mark.parametrize(
    ("comment", "call", "expected_exit_code", "is_reported"),
    [
        ("", "log.warning('order %d is late', 7)", 1, True),
        ("", "log.error('order 7 is late')", 1, True),
        ("", "log.info('order 7 is late')", 0, False),
        ("", "atexit.register(log.warning, 'order 7 is late')", 0, True),
        ("<!-- logs: order ... late -->", "log.warning('order 7 is late')", 0, False),
        ("<!-- logs: order ... late -->", "log.warning('order 7 is lost')", 1, True),
    ],
)
def test_a_page_may_log_only_the_warnings_that_it_declares(
    preloaded, tmp_path, *, comment, call, expected_exit_code, is_reported
):
    page = tmp_path / "page.md"
    set_up = "import atexit, logging\nlog = logging.getLogger('shop')\nlog.setLevel('INFO')"
    page.write_text(f"{comment}\n```python\n{set_up}\n{call}\n```\n")

    exit_code, output = run_in_fork(preloaded, page, tmp_path)

    assert (exit_code, UNEXPECTED_WARNING in output) == (expected_exit_code, is_reported), output


def _environment(log_folder: Path) -> dict[str, str]:
    library = servers.rocketmq_library()
    environment = child_environment(
        NAME_SERVER=servers.rocketmq_name_server(),
        GRPC_ENDPOINT=servers.rocketmq_grpc_endpoint(),
        BOOTSTRAP_SERVERS=servers.kafka_bootstrap(),
        RABBITMQ_URL=servers.rabbitmq_url(),
        REDIS_URL=servers.redis_url(),
        ROCKETMQ_CLIENT_LOG_DIR=str(log_folder),
    )
    if library is not None:
        environment["PRAGMATIC_DDD_ROCKETMQ_LIBRARY"] = str(library)
    return environment


def _run_in_new_process(page: Path, services: list[str], folder: Path) -> tuple[int, str]:
    python = servers.grpc_python() if "rocketmq-grpc" in services else sys.executable
    done = subprocess.run(
        [python, *_WARNINGS, "-m", "tests.support.page", str(page), *services],
        cwd=folder,
        env=_environment(folder),
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )
    return done.returncode, done.stdout + done.stderr


@pytest.mark.parametrize("page", _PAGES_WITH_CODE, ids=lambda page: str(page.relative_to(_ROOT)))
def test_visible_code_does_not_depend_on_hidden_blocks(page: Path) -> None:
    is_hidden = [block.is_hidden for block in python_blocks(page) if block.is_run]

    assert is_hidden == sorted(is_hidden), "hidden blocks must come after all visible blocks"


@pytest.mark.timeout(300)  # mypy with a cold cache
def test_page_code_passes_mypy(tmp_path: Path) -> None:
    pytest.importorskip("mypy")
    programs = _write_programs(_PAGES_WITH_CODE, tmp_path)

    done = subprocess.run(
        [sys.executable, "-m", "mypy", *programs],
        cwd=_ROOT,
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(300)
def test_the_getting_started_pages_pass_pyright(tmp_path: Path) -> None:
    pytest.importorskip("pyright")
    programs = _write_programs(_PYRIGHT_PAGES, tmp_path)
    # The default rules, as in a reader's project, without the slow inference of Celery's types.
    config = {"useLibraryCodeForTypes": False}
    (tmp_path / "pyrightconfig.json").write_text(json.dumps(config))

    done = subprocess.run(
        [sys.executable, "-m", "pyright", "--pythonpath", sys.executable, *programs],
        cwd=tmp_path,
        env=child_environment(PYRIGHT_PYTHON_IGNORE_WARNINGS="1"),  # no online version check
        capture_output=True,
        text=True,
        check=False,
    )

    assert done.returncode == 0, done.stdout + done.stderr


def _write_programs(pages: list[Path], folder: Path) -> list[str]:
    files = []
    for page in pages:
        name = re.sub(r"\W", "_", str(page.relative_to(_ROOT).with_suffix("")))
        source = program(page)
        if "from celery import" in source:
            source += _CELERY_IS_UNTYPED
        file = folder / f"{name}.py"
        file.write_text(source, encoding="utf-8")
        files.append(str(file))
    return files


@pytest.mark.parametrize("page", _READMES, ids=lambda page: page.name)
def test_a_readme_runs_its_examples_and_checks_their_output(page: Path) -> None:
    aggregate, root, job = python_blocks(page)

    for example in (aggregate, root, job):
        assert (example.is_run, example.is_hidden, example.service) == (True, False, None)
        assert example.prints


def test_the_readmes_have_the_same_code_apart_from_comments() -> None:
    english, chinese = (ast.unparse(ast.parse(program(page))) for page in _READMES)

    assert chinese == english


@pytest.mark.parametrize("readme", _READMES, ids=lambda page: page.name)
def test_the_figures_in_a_readme_are_rows_of_the_benchmarks(readme: Path) -> None:
    def rows_of(page: Path) -> set[str]:
        header = "| pragmatic-ddd | procrastinate | PgQueuer | Oban |"
        table = page.read_text(encoding="utf-8").partition(header)[2].partition("\n\n")[0]
        return set(re.findall(r"(?:\| [\d,.\N{EN DASH}]+ ){4}", table.replace("**", "")))

    assert rows_of(readme)
    assert rows_of(readme) <= rows_of(_ROOT / "docs/reference/benchmarks.md")
