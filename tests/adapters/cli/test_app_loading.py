"""What ``pragmatic-ddd run`` accepts as ``--app``, and how it explains a failure to load it."""

import pytest

from pragmatic_ddd.application.launch.app_loading import import_application
from pragmatic_ddd.errors import ConfigurationError
from tests.adapters.cli.test_commands import cli, pytestmark
from tests.support.script import ROOT

__all__ = ["cli", "pytestmark"]

PROGRAMS = "tests.adapters.cli.programs"
FACTORIES = f"{PROGRAMS}.factories"


@pytest.mark.parametrize("name", ["create", "Root.create"])
def test_a_factory_or_a_nested_attribute_creates_the_application(cli, tmp_path, name):
    result = cli("run --once --app", f"{FACTORIES}:{name}")

    assert result.code == 0, result.err
    assert (tmp_path / "shop.db").exists()


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("shop.app", "expected MODULE:NAME, such as shop.app:app"),
        (":application", "expected MODULE:NAME"),
        ("shop.app:", "expected MODULE:NAME"),
        ("shop/app.py:application", "expected MODULE:NAME"),
        ("shop.app:make()", "expected MODULE:NAME"),
        (f"{FACTORIES}:missing", f"{FACTORIES} has no attribute missing"),
        (
            f"{FACTORIES}:NOT_CALLABLE",
            "NOT_CALLABLE must be an Application, or a function without arguments that creates one",
        ),
        ("json:loads", "loads must be an Application, or a function without arguments"),
        ("pragmatic_ddd_app:Application", "use Application.service("),
        (
            f"{FACTORIES}:raises",
            "the factory raised ZeroDivisionError: a bug in the composition root",
        ),
        (f"{FACTORIES}:leaves", "the factory raised SystemExit: 0"),
        (
            f"{FACTORIES}:is_misconfigured",
            "OUTBOX_POLL_INTERVAL=1: expected a duration; OUTBOX_LEASE=2: no",
        ),
        (f"{FACTORIES}:returns_text", "must return an Application or yield one, got 'application'"),
        ("no_such_package.app:make", "No module named 'no_such_package'"),
        ("tests.no_such_module:make", "No module named 'tests.no_such_module'"),
        (f"{FACTORIES}.no_such_module:make", "is not a package"),
        (
            f"{PROGRAMS}.broken_module:make",
            "ModuleNotFoundError: No module named 'a_library_that_is_not_installed'",
        ),
        (f"{PROGRAMS}.module_without_a_dependency:make", "install pragmatic-ddd[shop]"),
    ],
)
def test_an_invalid_target_is_rejected_in_one_line_with_the_reason(cli, text, reason):
    result = cli("run --app", text)

    result.assert_error(2, reason)
    assert result.err.startswith(f"error: --app {text}: ")


@pytest.mark.parametrize(
    ("text", "file"),
    [
        (f"{FACTORIES}:raises", "factories.py"),
        (f"{PROGRAMS}.broken_module:make", "broken_module.py"),
    ],
)
def test_an_unexpected_error_names_the_line_that_raised_it(cli, monkeypatch, text, file):
    monkeypatch.chdir(ROOT)

    cli("run --app", text).assert_error(2, f"{file}, line ")


def test_the_factorys_exception_is_the_cause():
    with pytest.raises(ConfigurationError) as caught:
        import_application(f"{FACTORIES}:raises")

    assert isinstance(caught.value.__cause__, ZeroDivisionError)
