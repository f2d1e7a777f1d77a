"""The manual, the READMEs and the examples import only public names."""

import re

import pytest

from tests.compat.public_api import public_paths
from tests.support.script import ROOT

_PAGES = ("README*.md", "docs/**/*.md", "examples/**/*.md", "examples/**/*.py")
# Patterns also find the imports in prose, in shell commands and in incomplete code.
_FROM_IMPORT = re.compile(r"from (pragmatic_ddd[\w.]*) import (\([^)]*\)|[\w, *]+)")
_MODULE_IMPORT = re.compile(r"\bimport (pragmatic_ddd(?:\w|\.\w)*)")
_COMMENT_OR_ALIAS = re.compile(r" #.*| as \w+")
_IMPORTED_FOR_SIDE_EFFECTS = {"pragmatic_ddd_sqlalchemy.autogenerate"}
_FIRST_PAGES = (
    "README*.md",
    "docs/tutorial/*.md",
    "examples/fastapi_service/**/*.md",
    "examples/fastapi_service/**/*.py",
)
_MODULES_OF_A_SERVICE = {
    "pragmatic_ddd",
    "pragmatic_ddd_app",
    "pragmatic_ddd_pytest",
    "pragmatic_ddd_sqlalchemy.autogenerate",
    "pragmatic_ddd_sqlalchemy.migrations",
}
# A composition root chooses adapters, so it imports them from their own packages.
_ADAPTERS_OF_A_ROOT = {
    "pragmatic_ddd_local:InMemoryEventManager",
    "pragmatic_ddd_orjson:EventTypeRegistry",
    "pragmatic_ddd_orjson:OrjsonEventSerializer",
}


@pytest.fixture(scope="module")
def public():
    paths = public_paths(ROOT)
    modules = {path.partition(":")[0] for path in paths}
    return paths | modules | _IMPORTED_FOR_SIDE_EFFECTS


def _imports(text):
    code = _COMMENT_OR_ALIAS.sub("", text)
    paths = set(_MODULE_IMPORT.findall(code))
    for module, names in _FROM_IMPORT.findall(code):
        paths.update(f"{module}:{name}" for name in re.findall(r"[\w*]+", names))
    return paths


def test_pages_import_only_public_names(public):
    private = [
        f"{page.relative_to(ROOT)} imports {path}"
        for pattern in _PAGES
        for page in ROOT.glob(pattern)
        for path in _imports(page.read_text(encoding="utf-8")) - public
    ]

    assert private == [], "import a public name, or add this one to the __all__ of its package"


def test_a_service_imports_from_few_modules():
    others = [
        f"{page.relative_to(ROOT)} imports {path}"
        for pattern in _FIRST_PAGES
        for page in ROOT.glob(pattern)
        for path in _imports(page.read_text(encoding="utf-8")) - _ADAPTERS_OF_A_ROOT
        if path.partition(":")[0] not in _MODULES_OF_A_SERVICE
    ]

    assert others == [], "export the name from pragmatic_ddd or pragmatic_ddd_app"


@pytest.mark.parametrize(
    ("text", "is_public"),
    [
        ("from pragmatic_ddd import Job as Task, Saga  # a comment", True),
        ("from pragmatic_ddd.errors import VersionMismatchError", True),
        ("from pragmatic_ddd_pytest import assert_events", True),
        ("from pragmatic_ddd.errors import (\n    DomainError,  # (a)\n    HasFix,\n)", False),
        ("Write `from pragmatic_ddd_pytest import lazy_imports`.", False),
        ("import pragmatic_ddd_pytest.rewriting", False),
    ],
)
def test_imports_are_classified(public, text, is_public):
    assert (_imports(text) <= public) == is_public
