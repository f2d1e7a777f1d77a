"""``make versions`` reports a version as passed only if its tests have run."""

import pytest

from tests.tooling import versions

_PASSING = "def test_passing(): ..."
_ALSO_PASSING = "def test_also_passing(): ..."
_SKIPPED = "def test_skipped(): pytest.skip()"
_FAILING = "def test_failing(): pytest.fail()"


@pytest.mark.parametrize(
    ("tests", "options", "has_passed"),
    [
        ([_PASSING, _ALSO_PASSING, _SKIPPED], [], True),
        ([_PASSING, _ALSO_PASSING, _FAILING], [], False),
        ([_SKIPPED], [], False),
        ([_PASSING], ["--collect-only"], False),
    ],
    ids=["most pass", "one fails", "all are skipped", "none runs"],
)
@pytest.mark.extended
def test_a_run_passes_only_if_most_tests_ran_and_none_failed(
    tmp_path, monkeypatch, tests, options, has_passed
):
    (tmp_path / "test_a.py").write_text("\n".join(["import pytest", *tests]))
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")

    assert versions.passes([*options, "test_a.py"]) is has_passed
