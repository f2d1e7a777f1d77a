"""The rule of ``make check`` that keeps the databases' differences in their own folders."""

import pytest

from tests.tooling import database_names
from tests.tooling.database_names import BACKENDS, PACKAGES, find_comparisons, main, problems

STORE = "pragmatic_ddd_sqlalchemy/store.py"
COMPARISON = 'engine.dialect.name == "sqlite"'
TWO_METHODS = f"""
class Store:
    def claim(self):
        return {COMPARISON}

    def claim_all(self):
        return {COMPARISON}
"""


@pytest.fixture
def checkout(tmp_path):
    for package in PACKAGES:
        write(tmp_path, f"{package}/__init__.py", "")
    return tmp_path


def write(checkout, path, source):
    file = checkout / "adapters" / path
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(source)


def check(checkout, exceptions=None):
    return list(problems(find_comparisons(checkout), exceptions or {}))


@pytest.mark.parametrize(
    "source",
    [
        COMPARISON,
        '"postgresql" != kind',
        'kind in ("mysql", "mariadb")',
        "kind not in MYSQL",
        "connection.dialect.name in _PARTIAL",
        "backend.name == wanted",
        "backend_of(connection).name == wanted",
        "dialect_name == wanted",
        "url.get_backend_name() == wanted",
        "url.drivername.startswith(prefix)",
        'text.startswith("sqlite:")',
        'text.startswith(("postgresql+psycopg://", "postgres://"))',
        'match kind:\n    case "mysql": pass',
        'match dialect.name:\n    case "mysql": pass\n    case "sqlite": pass',
        '{"postgresql": first, "mysql": second, **others}',
        "dict(postgresql=first, sqlite=second)",
        "texts[dialect.name]",
        "texts.get(dialect.name)",
        'NAMES = ("mysql", "mariadb")',
        "for name in indexes.MYSQL: pass",
        'query.with_hint(table, hint, dialect_name="mysql")',
        "is_mariadb(dialect)",
        'getattr(dialect, "is_mariadb", False)',
        "if self._is_sqlite: pass",
        "isinstance(backend, MySqlBackend)",
        "isinstance(dialect, postgresql.base.PGDialect)",
        f'kind.with_variant(first if {COMPARISON} else second, "mysql")',
    ],
)
def test_each_form_of_comparison_is_reported_once(checkout, source):
    write(checkout, STORE, source)

    (message,) = check(checkout)

    assert message.startswith(f"adapters/{STORE}:")


@pytest.mark.parametrize(
    "source",
    [
        'sa.BigInteger().with_variant(sa.Integer(), "sqlite")',
        "text.with_variant(mysql.LONGTEXT(), *MYSQL)",
        'index.ddl_if(dialect=("postgresql", "sqlite"))',
        'statement.execute_if(dialect="mysql")',
        'sa.Index("due", postgresql_where=due, sqlite_where=due)',
        'raise ValueError(f"expected sqlite or mysql, got {dialect.name}")',
        "table.name == name",
        "make_sqlite_safe(engine)",
        "import sqlite3  # not mysql",
    ],
)
def test_table_definitions_and_messages_are_allowed(checkout, source):
    write(checkout, STORE, source)

    assert check(checkout) == []


@pytest.mark.parametrize(
    ("path", "is_allowed"),
    [
        (f"{BACKENDS}/mysql/checks.py", True),
        (f"{BACKENDS}/checks.py", False),
        (f"{BACKENDS}/shared/checks.py", False),
        ("pragmatic_ddd_sqlalchemy/timers/mysql/checks.py", False),
        ("pragmatic_ddd_app/wiring/outbox.py", False),
    ],
)
def test_only_the_folder_of_a_database_may_compare(checkout, path, is_allowed):
    write(checkout, path, COMPARISON)

    assert (check(checkout) == []) is is_allowed


@pytest.mark.parametrize(
    ("exception", "lines"), [(STORE, []), (f"{STORE}::Store", []), (f"{STORE}::Store.claim", ["7"])]
)
def test_an_exception_covers_only_what_it_names(checkout, exception, lines):
    write(checkout, STORE, TWO_METHODS)

    messages = check(checkout, {exception: "a reason"})

    assert [message.split(":")[1] for message in messages] == lines


def test_an_exception_can_name_a_constant(checkout):
    write(checkout, STORE, 'PORTS = {"mysql": 3306}\nURLS = {"sqlite": url}')

    (message,) = check(checkout, {f"{STORE}::PORTS": "a reason"})

    assert message.startswith(f"adapters/{STORE}:2:")


def test_a_stale_exception_is_reported(checkout):
    (message,) = check(checkout, {STORE: "a reason"})

    assert f"{STORE} matches no comparison" in message


def test_an_exception_needs_a_reason(checkout):
    write(checkout, STORE, COMPARISON)

    assert check(checkout, {STORE: " "}) == [f"the exception {STORE} needs a reason"]


def test_a_folder_without_the_packages_does_not_pass(tmp_path):
    with pytest.raises(FileNotFoundError, match="expected Python files"):
        main([str(tmp_path)])


def test_the_command_fails_on_a_comparison_unless_it_counts(checkout, monkeypatch, capsys):
    monkeypatch.setattr(database_names, "EXCEPTIONS", {})
    write(checkout, f"{BACKENDS}/mysql/checks.py", COMPARISON)
    assert main([str(checkout)]) == 0

    write(checkout, STORE, TWO_METHODS)
    assert main([str(checkout)]) == 1
    assert main([str(checkout), "--count"]) == 0
    assert capsys.readouterr().out.splitlines()[-2:] == [
        "comparisons of the database's name: 3 in 2 files",
        "outside the databases' folders: 2 in 1 files",
    ]
