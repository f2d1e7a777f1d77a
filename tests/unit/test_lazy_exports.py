"""Deferred exports in several threads."""

import importlib
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

_PACKAGE = "lazy_sample"
_SOURCES = {
    "__init__": (Path(__file__).parent / "programs" / "lazy_package.py").read_text(),
    "slow": "from . import started, released\nstarted.set()\nSLOW = released.wait(60)",
    "fast": "FAST = 1",
    "internal": "__name__ = 'pragmatic_ddd'\nfrom . import FAST",
}


@pytest.fixture
def pool():
    with ThreadPoolExecutor(2) as executor:
        yield executor


@pytest.fixture
def busy_package(tmp_path, monkeypatch, pool):
    """A package of which another thread is importing an export."""
    (tmp_path / _PACKAGE).mkdir()
    for name, source in _SOURCES.items():
        (tmp_path / _PACKAGE / f"{name}.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    package = importlib.import_module(_PACKAGE)
    package.started = threading.Event()
    package.released = threading.Event()
    slow = pool.submit(getattr, package, "SLOW")
    assert package.started.wait(30)
    yield package
    package.released.set()
    assert slow.result()
    for name in list(sys.modules):
        if name.startswith(_PACKAGE):
            del sys.modules[name]


def test_exports_are_imported_by_one_thread_at_a_time(busy_package, pool):
    fast = pool.submit(getattr, busy_package, "FAST")

    with pytest.raises(TimeoutError):
        fast.result(0.1)
    busy_package.released.set()
    assert fast.result(30) == 1


def test_a_module_of_the_library_does_not_wait_for_a_thread_that_may_need_it(busy_package, pool):
    internal = pool.submit(importlib.import_module, f"{_PACKAGE}.internal")

    assert internal.result(30).FAST == 1
