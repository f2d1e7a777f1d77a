"""The web console, as an ASGI application. Needs the ``console`` extra.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_console.console import Console
from pragmatic_ddd_console.security import Auth

__all__ = ["Auth", "Console"]
