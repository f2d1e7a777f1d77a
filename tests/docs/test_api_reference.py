"""The API reference has one entry for each public name, and starts with those of a service."""

import importlib
import inspect
import re
from collections import defaultdict

import sqlalchemy as sa

import pragmatic_ddd_app
from tests.docs.api_entries import FIRST_PAGE, entries, members_of, resolve
from tests.support.script import ROOT

_LINK = re.compile(r"\{py:\w+\}`(?:[^`<]*<|~)?(pragmatic_ddd[\w.]+)")
# The reference describes a contract suite as a whole, and the pytest plugin in prose.
_WITHOUT_ENTRY = re.compile(r"\w+Contract|pytest_\w+|outbox_tester")


def _is_documented(value):
    return any(entry.documented is value for entry in entries())


def test_every_name_of_a_public_package_has_an_entry():
    inits = [*ROOT.glob("pragmatic_ddd/**/__init__.py"), *ROOT.glob("adapters/*/__init__.py")]
    packages = [
        importlib.import_module(
            ".".join(init.parent.relative_to(ROOT).parts).removeprefix("adapters.")
        )
        for init in inits
    ]

    assert [
        f"{package.__name__}.{name}"
        for package in packages
        for name in getattr(package, "__all__", ())
        if not _WITHOUT_ENTRY.fullmatch(name) and not _is_documented(getattr(package, name))
    ] == []


def test_no_entry_appears_twice():
    places = defaultdict(list)
    for entry in entries():
        if not isinstance(entry.documented, int | str):  # equal constants can be one object
            places[id(entry.documented)].append(f"{entry.page}: {entry.path}")

    assert [found for found in places.values() if len(found) > 1] == []


def test_every_member_of_the_first_page_s_classes_has_an_entry():
    classes = [
        entry.documented
        for entry in entries()
        if entry.page == FIRST_PAGE and inspect.isclass(entry.documented)
    ]

    assert [
        f"{cls.__name__}.{name}"
        for cls in classes
        # The methods of a column type are for SQLAlchemy to call.
        if not issubclass(cls, sa.types.TypeDecorator)
        for base in cls.__mro__
        if base.__module__.startswith("pragmatic_ddd") and "._" not in base.__module__
        for name in members_of(base)
        if not _is_documented(inspect.getattr_static(cls, name))
    ] == []


def test_the_first_page_links_to_every_export_of_the_app_package():
    page = (ROOT / "docs/reference/api" / FIRST_PAGE).read_text(encoding="utf-8")

    linked = {path.rpartition(".")[2] for path in _LINK.findall(page)}

    assert set(pragmatic_ddd_app.__all__) - linked == set()


def test_every_link_to_the_reference_has_an_entry():
    paths = {
        path
        for page in ROOT.glob("docs/**/*.md")
        for path in _LINK.findall(page.read_text(encoding="utf-8"))
    }

    assert paths
    assert sorted(path for path in paths if not _is_documented(resolve(path))) == []
