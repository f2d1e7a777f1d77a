"""Subclasses of the contract suites can still override and skip a test by its former name."""

import importlib
import os
import pkgutil
import re
import subprocess
import sys
from collections import Counter

import pytest

import pragmatic_ddd.testing
from pragmatic_ddd.testing._suite import RENAMED_TESTS

OLD = "test_each_group_has_every_event"
NEW = "test_each_group_receives_every_event"
BINDINGS = f"""
import pytest
from pragmatic_ddd.testing._suite import ContractSuite

class Suite(ContractSuite):
    def {NEW}(self, calls):
        calls.append("suite")

@pytest.fixture
def calls(request):
    calls = []
    yield calls
    request.node.user_properties.append(("calls", calls))

class TestUnchanged(Suite): ...

class TestOldName(Suite):
    def {OLD}(self, calls):
        calls.append("old")

class TestNewName(Suite):
    def {NEW}(self, calls):
        calls.append("new")

class TestInheritedOverride(TestOldName): ...

class TestRemoved(Suite):
    {OLD} = None

class TestSkipped(Suite):
    @pytest.mark.skip
    def {OLD}(self): ...

class TestSuper(Suite):
    def {OLD}(self, calls):
        super().{OLD}(calls)
        Suite.{OLD}(self, calls)
        calls.append("old")

class TestNewOverOld(TestOldName):
    def {NEW}(self, calls):
        super().{NEW}(calls)
        calls.append("new")

class TestOldOverNew(TestNewName):
    def {OLD}(self, calls):
        super().{OLD}(calls)
        calls.append("old")

class Mixin:
    def {OLD}(self, calls):
        calls.append("mixin")

class TestMixin(Mixin, Suite): ...

class TestMixinAfterTheSuite(Suite, Mixin): ...

class TestDiamond(TestUnchanged, TestOldName): ...
"""
REPORTER = """
def pytest_runtest_logreport(report):
    if report.when == "teardown":
        print("\\nran", report.head_line, *dict(report.user_properties).get("calls", ()))
"""


@pytest.mark.extended
def test_only_the_first_definition_of_a_test_runs(tmp_path):
    (tmp_path / "test_bindings.py").write_text(BINDINGS)
    (tmp_path / "conftest.py").write_text(REPORTER)

    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-sq", "-Werror"],
        cwd=tmp_path,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert result.returncode == 0, result.stdout
    assert re.findall(r"(?m)^ran (.*)", result.stdout) == [
        f"TestUnchanged.{NEW} suite",
        f"TestOldName.{OLD} old",
        f"TestNewName.{NEW} new",
        f"TestInheritedOverride.{OLD} old",
        f"TestSkipped.{OLD}",
        f"TestSuper.{OLD} suite suite old",
        f"TestNewOverOld.{NEW} old new",
        f"TestOldOverNew.{OLD} new old",
        f"TestMixin.{OLD} mixin",
        f"TestMixinAfterTheSuite.{NEW} suite",
        f"TestDiamond.{OLD} old",
    ]


def test_each_former_name_resolves_to_its_test():
    modules = pkgutil.walk_packages(pragmatic_ddd.testing.__path__, "pragmatic_ddd.testing.")
    suites = {
        value
        for module in modules
        for name, value in vars(importlib.import_module(module.name)).items()
        if name.endswith("Contract")
    }

    for old, new in RENAMED_TESTS:
        (suite,) = (candidate for candidate in suites if new in vars(candidate))
        assert getattr(suite, old) is getattr(suite, new)


def test_no_name_is_listed_twice():
    names = Counter(name for pair in RENAMED_TESTS for name in pair)

    assert [name for name, count in names.items() if count > 1] == []
