"""The application that the relay process runs, and loading it from ``--app module:name``."""

import contextlib
import importlib
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from pathlib import Path

import attrs

from pragmatic_ddd.application.arguments import of_type, safe_repr
from pragmatic_ddd.application.configuration.urls import without_credentials
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.domain.callables import takes_arguments
from pragmatic_ddd.errors import ConfigurationError, PragmaticError
from pragmatic_ddd.ports import ILifecycle

_MAX_LINE_LENGTH = 1000
_CREATE = "relay_application"  # the method of pragmatic_ddd_app.Application
_MISSING = object()


def describe_error(error: BaseException) -> str:
    """Format an error as one line, prefixed with its class unless it is a ``PragmaticError``."""
    name, text = type(error).__name__, str(error)
    if not isinstance(error, PragmaticError):
        text = f"{name}: {text}"
    return one_line(text) or name


def one_line(text: str) -> str:
    """Collapse text to one line and truncate it to a readable length."""
    line = " ".join(text.split())
    return line if len(line) <= _MAX_LINE_LENGTH else f"{line[: _MAX_LINE_LENGTH - 1]}…"


def _as_tuple(lifecycles: Iterable[ILifecycle]) -> tuple[ILifecycle, ...]:
    return tuple(lifecycles)


@attrs.frozen(kw_only=True)
class RelayApplication:
    """A relay and the services that it depends on.

    Attributes:
        relay: The relay. Do not start it; ``RelayService`` runs it.
        lifecycles: Objects with ``start()`` and ``shutdown()``, such as the event manager. They
            are started in order before the relay runs, and shut down in reverse after it stops.
        is_idle: With ``--once``, it is called whenever no message is due. Relaying continues until
            it returns true, so that background subscribers can finish and raise more events.
        purge: With ``--once``, it is called last, to delete the old rows of other tables. Its
            argument returns whether a signal has asked to stop. Added in 0.4.
    """

    relay: OutboxRelay = attrs.field(validator=of_type(OutboxRelay))
    lifecycles: Sequence[ILifecycle] = attrs.field(default=(), converter=_as_tuple)
    is_idle: Callable[[], bool] = attrs.field(
        default=lambda: True, validator=attrs.validators.is_callable()
    )
    purge: Callable[[Callable[[], bool]], None] = attrs.field(
        default=lambda _: None, validator=attrs.validators.is_callable()
    )

    @lifecycles.validator
    def _check_lifecycles(self, _: object, value: Sequence[object]) -> None:
        for one in value:
            for method in ("start", "shutdown"):
                if not callable(getattr(one, method, None)):
                    raise TypeError(
                        f"lifecycles must have start() and shutdown() methods, "
                        f"but {safe_repr(one)} has no {method}()"
                    )


def load_application(text: str) -> RelayApplication:
    """Import a module and call its factory to create the application.

    Args:
        text: ``module:name``, such as ``shop:app``. It names a ``pragmatic_ddd_app.Application``,
            or a factory without arguments that returns one, a ``RelayApplication`` or an
            ``OutboxRelay``.

    Raises:
        ConfigurationError: ``text`` is malformed, the module cannot be imported, or the factory
            is missing, raises or returns the wrong type. If the module or the factory raised an
            exception, it is the ``__cause__``.
    """
    result = import_application(text)
    if create := getattr(result, _CREATE, None):
        result = _call(text, create)
    if isinstance(result, OutboxRelay):
        return RelayApplication(relay=result)
    if not isinstance(result, RelayApplication):
        raise _app_error(
            text,
            "the factory must return an Application, a RelayApplication or an OutboxRelay, got "
            f"{safe_repr(result)}",
        )
    return result


def import_application(text: str) -> object:
    """Return the ``Application`` that ``--app`` names, or the result of the factory that it names.

    Raises:
        ConfigurationError: See ``load_application``.
    """
    module, _, name = text.partition(":")
    is_file = module.endswith(".py") and Path(module).is_file()
    if is_file or not all(part.isidentifier() for part in [*module.split("."), *name.split(".")]):
        raise _app_error(text, "expected MODULE:NAME, such as shop.app:app for shop/app.py")
    imported = _call(text, lambda: importlib.import_module(module), f"cannot import {module}:")

    def find() -> object:  # a lazy attribute may raise anything
        with contextlib.suppress(AttributeError):
            return attrgetter(name)(imported)
        return _MISSING

    found = _call(text, find, f"cannot import {name}:")
    if found is _MISSING:
        raise _app_error(text, f"{module} has no attribute {name}")
    if takes_arguments(getattr(found, _CREATE, None), 0):  # a subclass is a factory instead
        return found
    # A decorator may supply the arguments in the signature.
    if not callable(found) or not (takes_arguments(found, 0) or hasattr(found, "__wrapped__")):
        reason = f"{name} must be an Application, or a function without arguments that creates one"
        raise _app_error(text, f"{reason}, got {safe_repr(found)}")
    return _call(text, found)


def _call(text: str, function: Callable[[], object], failure: str = "the factory raised") -> object:
    try:
        return function()
    except PragmaticError as error:
        raise _app_error(text, describe_error(error)) from error
    except (Exception, SystemExit) as error:  # noqa: BLE001  # raised again, with its cause
        # A traceback helps only if the named module exists.
        is_missing = isinstance(error, ModuleNotFoundError) and (
            text.replace(":", ".").startswith(f"{error.name}.")
        )
        cause = None if is_missing else error
        raise _app_error(text, f"{failure} {describe_error(error)}") from cause


def _app_error(text: str, reason: str) -> ConfigurationError:
    return ConfigurationError([without_credentials(f"--app {text}: {reason}", [text])])
