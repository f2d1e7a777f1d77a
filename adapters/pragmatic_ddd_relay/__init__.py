"""The relay as a service, with its command line: ``python -m pragmatic_ddd_relay``.

For an ``Application``, ``pragmatic-ddd run`` replaces this command. It keeps working, and still
runs a relay that is wired by hand, but it gets no new features.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_relay.application import RelayApplication, load_application
from pragmatic_ddd_relay.service import RelayService

__all__ = ["RelayApplication", "RelayService", "load_application"]
