"""A ready-made composition root: ``Application`` wires the outbox, a broker and subscribers.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

try:
    from pragmatic_ddd.application.durable.config import Retry, RetryLater
    from pragmatic_ddd.application.durable.rate_limits import RateLimit
    from pragmatic_ddd.application.message_context import MessageContext
    from pragmatic_ddd.ports.foreign_message import ForeignMessage
    from pragmatic_ddd_app.application import Application
    from pragmatic_ddd_app.async_bridges import (
        AsyncProjectionMaterializer,
        AsyncRepository,
        run_sync,
    )
    from pragmatic_ddd_app.async_unit_of_work import AsyncUnitOfWork
    from pragmatic_ddd_app.commands import AsyncCommandExecutor, commands_in
    from pragmatic_ddd_app.dead_letters import ConsumerDeadLetters
    from pragmatic_ddd_app.router import Router
    from pragmatic_ddd_orjson.java_format import JavaBroadcastFormat, JavaFormat
except ImportError as error:
    if (error.name or "").startswith("pragmatic_ddd"):
        raise
    raise ImportError(
        f'pragmatic_ddd_app needs the app extra: pip install "pragmatic-ddd[app]" ({error})'
    ) from error

__all__ = [
    "Application",
    "AsyncCommandExecutor",
    "AsyncProjectionMaterializer",
    "AsyncRepository",
    "AsyncUnitOfWork",
    "ConsumerDeadLetters",
    "ForeignMessage",
    "JavaBroadcastFormat",
    "JavaFormat",
    "MessageContext",
    "RateLimit",
    "Retry",
    "RetryLater",
    "Router",
    "commands_in",
    "run_sync",
]
