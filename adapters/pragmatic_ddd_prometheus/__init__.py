"""Prometheus metrics, with alert rules and a Grafana dashboard.

.. PYTEST_DONT_REWRITE, so that it can be imported before pytest loads our plugin.
"""

from pragmatic_ddd_prometheus.metrics import PrometheusMetrics

__all__ = ["PrometheusMetrics"]
