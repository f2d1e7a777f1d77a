"""No module imports from another kind of test. What several kinds need belongs in ``support``."""

import re

from tests.support.script import ROOT

_TESTS = ROOT / "tests"
# Every module may import from these folders.
_SHARED = {"broker_suites", "java_peer", "services", "support"}
# A file, and the only other folder from which it may import.
_EXCEPTIONS = {
    # Runs the wire tests of compat in the environment that has the gRPC client.
    ("adapters/rocketmq_grpc/test_wire.py", "compat"),
    # Runs a short variant of a fault scenario.
    ("adapters/sqlalchemy/connections/test_timeouts.py", "acceptance"),
    # Measures the deployment that the acceptance run tests.
    ("benchmarks/cdc.py", "acceptance"),
    # Installs the selection of tests.
    ("conftest.py", "tooling"),
    # Compares the pages with the snapshots of the released API.
    ("docs/test_public_imports.py", "compat"),
    # Checks that the test of a guard cannot be slow.
    ("tooling/test_slow_marker.py", "acceptance"),
}
# Parsing every file would take seconds.
_IMPORTED_FOLDER = re.compile(r"^ *(?:from|import) tests(?:\.| import )(\w+)", re.MULTILINE)


def test_a_module_imports_only_from_its_own_folder_and_the_shared_ones():
    crossings = set()
    for file in _TESTS.rglob("*.py"):
        path = file.relative_to(_TESTS)
        imported = set(_IMPORTED_FOLDER.findall(file.read_text("utf-8")))
        foreign = imported - _SHARED - {path.parts[0]}
        crossings.update((path.as_posix(), folder) for folder in foreign)

    assert crossings == _EXCEPTIONS
