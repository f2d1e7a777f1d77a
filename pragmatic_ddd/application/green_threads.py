"""A start-up check for adapters whose client library cannot run under gevent."""

import sys

from pragmatic_ddd.errors import ConfigurationError


def reject_gevent(component: str) -> None:
    """Raise if gevent has replaced threads with greenlets.

    A client that waits in native code never yields, so no other greenlet would run.

    Args:
        component: The class that needs native threads, for the error message.

    Raises:
        ConfigurationError: gevent has monkey-patched ``threading``.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        problem = (
            f"{component} needs native threads, but gevent has monkey-patched threading, so its "
            f"client would block every greenlet. Use a worker without gevent (gunicorn: gthread), "
            f"or only store events here and run the relay and consumers in a separate process"
        )
        raise ConfigurationError([problem])
