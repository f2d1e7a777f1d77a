"""Loads the relay that ``python -m pragmatic_ddd_relay`` runs from ``--app module:name``."""

from pragmatic_ddd.application.inputs.arguments import safe_repr
from pragmatic_ddd.application.launch.app_loading import (
    RELAY_METHOD,
    app_error,
    call_user_code,
    import_application,
)
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd.application.outbox.relay.service import RelayApplication

__all__ = ["RelayApplication", "load_application"]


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
    return relay_of(text, import_application(text))


def relay_of(text: str, result: object) -> RelayApplication:
    """Return the relay of what ``--app`` has provided, or raise ``ConfigurationError``."""
    if create := getattr(result, RELAY_METHOD, None):
        result = call_user_code(text, create)
    if isinstance(result, OutboxRelay):
        return RelayApplication(relay=result)
    if not isinstance(result, RelayApplication):
        raise app_error(
            text,
            "the factory must return an Application, a RelayApplication or an OutboxRelay, got "
            f"{safe_repr(result)}",
        )
    return result
