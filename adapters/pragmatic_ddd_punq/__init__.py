"""Registers the core services in a punq container. The application registers the ports.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_punq.core_services import register_core_services

__all__ = ["register_core_services"]
