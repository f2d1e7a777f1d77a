"""OpenTelemetry tracing.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_opentelemetry.tracing import Tracing

__all__ = ["Tracing"]
