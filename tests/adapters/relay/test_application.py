import pytest

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_relay import RelayApplication, load_application
from tests.adapters.relay.apps import PrintingLifecycle, a_relay

APPS = "tests.adapters.relay.apps"


def test_a_factory_creates_the_application() -> None:
    application = load_application(f"{APPS}:with_lifecycles")

    assert [repr(lifecycle) for lifecycle in application.lifecycles] == [
        repr(PrintingLifecycle("a")),
        repr(PrintingLifecycle("b")),
    ]


def test_a_factory_may_return_only_a_relay() -> None:
    assert load_application(f"{APPS}:just_a_relay").lifecycles == ()


def test_a_factory_may_be_a_nested_attribute() -> None:
    assert isinstance(load_application(f"{APPS}:Root.relay"), RelayApplication)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("", "expected MODULE:NAME, such as shop.app:app"),
        ("shop.relay", "expected MODULE:NAME"),
        (":application", "expected MODULE:NAME"),
        ("shop.relay:", "expected MODULE:NAME"),
        ("shop/relay.py:application", "expected MODULE:NAME"),
        ("shop.relay:make()", "expected MODULE:NAME"),
        (f"{APPS}:missing", f"{APPS} has no attribute missing"),
        (
            f"{APPS}:NOT_CALLABLE",
            "NOT_CALLABLE must be an Application, or a function without arguments that creates one",
        ),
        ("json:loads", "loads must be an Application, or a function without arguments"),
        (f"{APPS}:raises", "the factory raised ZeroDivisionError: a bug in the composition root"),
        (f"{APPS}:leaves", "the factory raised SystemExit: 0"),
        (f"{APPS}:is_misconfigured", "OUTBOX_POLL_INTERVAL=1: expected a duration; OUTBOX_LEASE"),
        (f"{APPS}:returns_text", "a RelayApplication or an OutboxRelay, got 'relay'"),
        (
            f"{APPS}:lifecycle_without_shutdown",
            (
                "the factory raised TypeError: lifecycles must have start() and shutdown() "
                "methods, but <object o"
            ),
        ),
        ("no_such_package.relay:make", "No module named 'no_such_package'"),
        (
            "tests.adapters.relay.broken_module:make",
            "ModuleNotFoundError: No module named 'a_library_that_is_not_installed'",
        ),
    ],
)
def test_an_invalid_target_is_rejected_with_the_reason(text: str, reason: str) -> None:
    with pytest.raises(ConfigurationError) as caught:
        load_application(text)

    (problem,) = caught.value.problems
    assert problem.startswith(f"--app {text}: ")
    assert reason in problem


def test_the_factorys_exception_is_the_cause() -> None:
    with pytest.raises(ConfigurationError) as caught:
        load_application(f"{APPS}:raises")

    assert isinstance(caught.value.__cause__, ZeroDivisionError)


def test_a_lifecycle_without_start_is_rejected() -> None:
    class OnlyShutdown:
        def shutdown(self) -> None: ...

    with pytest.raises(TypeError, match=r"has no start\(\)"):
        RelayApplication(relay=a_relay(), lifecycles=[OnlyShutdown()])  # type: ignore[list-item]


def test_a_relay_of_the_wrong_type_is_rejected() -> None:
    with pytest.raises(TypeError, match="relay"):
        RelayApplication(relay="relay")  # type: ignore[arg-type]
