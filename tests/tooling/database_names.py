"""Rejects code that asks which database it is on, outside the folder of that database.

    python -m tests.tooling.database_names [--count] [CHECKOUT]

``make check`` runs it. ``--count`` prints the totals of any checkout instead, and never fails.
"""

import argparse
import ast
import re
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

PACKAGES = ("pragmatic_ddd_sqlalchemy", "pragmatic_ddd_app")
BACKENDS = "pragmatic_ddd_sqlalchemy/backends"

# The reason for each exception, by "path" below adapters/, or by "path::name" for one function,
# class or constant.
EXCEPTIONS: Mapping[str, str] = {
    "pragmatic_ddd_sqlalchemy/backends/selection.py": "It selects the back end.",
    "pragmatic_ddd_sqlalchemy/tables.py": "It defines tables, which the back ends import.",
    "pragmatic_ddd_sqlalchemy/primitives/outbox_indexes.py::MYSQL": "The table definitions use it.",
    "pragmatic_ddd_sqlalchemy/autogenerate.py": "It mirrors the table definitions for Alembic.",
    "pragmatic_ddd_sqlalchemy/schema.py::_is_sufficient": "It reads a length from a type variant.",
    "pragmatic_ddd_sqlalchemy/connections/engine.py": "Its public functions set up SQLite engines.",
    "pragmatic_ddd_sqlalchemy/statements/table_sql.py::TableSql": "It caches by the name.",
}

_DATABASE = "(postgres(ql)?|mysql|mariadb|sqlite)"
_NAME_OR_URL = re.compile(rf"{_DATABASE}(\+\w*)?(:/*)?")
_CONSTANT_OR_FLAG = re.compile(rf"_*({_DATABASE.upper()}(_NAMES?)?|(is|on|uses)_{_DATABASE})")
_CLASS = re.compile(rf"({_DATABASE}|pg)\w*(backend|dialect)\w*", re.IGNORECASE)
# SQLAlchemy itself selects the variant of a table definition.
_TABLE_DEFINITIONS = ("with_variant", "ddl_if", "execute_if")
_LOOKUPS = ("get", "startswith", "endswith")


class Comparison(NamedTuple):
    """An expression that depends on the database's name."""

    path: str
    line: int
    scope: str
    code: str

    def is_covered_by(self, exception: str) -> bool:
        place = f"{self.path}::{self.scope}"
        return exception in (self.path, place) or place.startswith(f"{exception}.")

    @property
    def is_in_backend(self) -> bool:
        folder = re.match(rf"{BACKENDS}/(\w+)/", self.path)
        return folder is not None and _NAME_OR_URL.fullmatch(folder[1]) is not None


def find_comparisons(checkout: Path) -> list[Comparison]:
    """Return the comparisons in both packages, including those that are allowed."""
    adapters = checkout / "adapters"
    comparisons = []
    for package in PACKAGES:
        files = sorted((adapters / package).rglob("*.py"))
        if not files:
            raise FileNotFoundError(f"expected Python files in {adapters / package}")
        for file in files:
            path = file.relative_to(adapters).as_posix()
            module = ast.parse(file.read_text(encoding="utf-8"), path)
            for node, scope in _search(module, ()):
                code = ast.unparse(node).partition("\n")[0]
                comparisons.append(Comparison(path, node.lineno, ".".join(scope), code))
    return comparisons


def problems(comparisons: Sequence[Comparison], exceptions: Mapping[str, str]) -> Iterator[str]:
    """Describe each comparison that is not allowed, and each exception that is not valid."""
    outside = [comparison for comparison in comparisons if not comparison.is_in_backend]
    for comparison in outside:
        if not any(map(comparison.is_covered_by, exceptions)):
            yield (
                f"adapters/{comparison.path}:{comparison.line}: `{comparison.code:.70}` depends on "
                f"the database's name: move the difference to adapters/{BACKENDS}/"
            )
    for exception, reason in exceptions.items():
        if not any(comparison.is_covered_by(exception) for comparison in outside):
            yield f"the exception {exception} matches no comparison: remove it from EXCEPTIONS"
        if not reason.strip():
            yield f"the exception {exception} needs a reason"


def _search(node: ast.AST, scope: tuple[str, ...]) -> Iterator[tuple[ast.AST, tuple[str, ...]]]:
    """Yield the outermost comparisons, so that each counts once however many names it has."""
    if _is_comparison(node):
        yield node, scope
        return
    children = list(ast.iter_child_nodes(node))
    match node:
        case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
            scope = (*scope, name)
        case ast.Assign(targets=[ast.Name(id=name)]) | ast.AnnAssign(target=ast.Name(id=name)):
            scope = scope or (name,)
        case ast.Call(func=ast.Attribute(attr=method)) if method in _TABLE_DEFINITIONS:
            children = [child for child in children if not _is_name(child)]
    for child in children:
        yield from _search(child, scope)


def _is_comparison(node: ast.AST) -> bool:
    match node:
        case ast.Compare(left=left, comparators=others):
            operands = [left, *others]
        case ast.Dict(keys=keys):
            operands = keys
        case ast.Match(subject=key) | ast.Subscript(slice=key):
            operands = [key]
        case ast.Call(func=ast.Attribute(value=owner, attr=method)) if method in _LOOKUPS:
            operands = [owner, *node.args[:1]]
        case ast.Call(func=ast.Name(id="dict"), keywords=keywords):
            operands = [ast.Constant(keyword.arg) for keyword in keywords]
        case ast.Call(func=ast.Name(id="isinstance" | "issubclass"), args=[_, classes]):
            return _CLASS.search(ast.unparse(classes)) is not None
        case _:
            return _is_name(node) and not isinstance(node, ast.keyword)
    return any(_is_name(operand) or _reads_name(operand) for operand in operands)


def _is_name(node: ast.AST | None) -> bool:
    """Return whether this is a database's name, several of them, or a flag for one."""
    match node:
        case ast.Constant(value=str(text)):
            return bool(_NAME_OR_URL.fullmatch(text)) or text == "is_mariadb"
        case ast.Name(id=name, ctx=ast.Load()) | ast.Attribute(attr=name, ctx=ast.Load()):
            return _CONSTANT_OR_FLAG.fullmatch(name) is not None
        case ast.Tuple(elts=items) | ast.List(elts=items) | ast.Set(elts=items):
            return any(map(_is_name, items))
        case ast.Starred(value=value) | ast.keyword(value=value):
            return _is_name(value)
    return False


def _reads_name(node: ast.AST | None) -> bool:
    """Return whether this is the name of the current database, whatever it is compared with."""
    match node:
        case ast.Attribute(value=ast.Name(id=owner) | ast.Attribute(attr=owner), attr="name"):
            return owner.endswith(("dialect", "backend"))
        case ast.Attribute(value=ast.Call(func=ast.Name(id="backend_of")), attr="name"):
            return True
        case ast.Attribute(attr="drivername") | ast.Name(id="dialect_name"):
            return True
        case ast.Call(func=ast.Attribute(attr="get_backend_name")):
            return True
    return False


def _totals(comparisons: Sequence[Comparison]) -> str:
    files = {comparison.path for comparison in comparisons}
    return f"{len(comparisons)} in {len(files)} files"


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("checkout", nargs="?", type=Path, default=Path(__file__).parents[2])
    parser.add_argument("--count", action="store_true", help="print the totals")
    options = parser.parse_args(arguments)
    comparisons = find_comparisons(options.checkout)
    if options.count:
        outside = [comparison for comparison in comparisons if not comparison.is_in_backend]
        print(f"comparisons of the database's name: {_totals(comparisons)}")
        print(f"outside the databases' folders: {_totals(outside)}")
        return 0
    messages = list(problems(comparisons, EXCEPTIONS))
    for message in messages:
        print(message)
    return 1 if messages else 0


if __name__ == "__main__":
    sys.exit(main())
