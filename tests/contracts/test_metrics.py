"""Runs the metrics contract on every implementation."""

import pytest
from prometheus_client import CollectorRegistry

from pragmatic_ddd.application.metrics import NoMetrics
from pragmatic_ddd.ports import IEventMetrics
from pragmatic_ddd.testing.metrics import MetricsContract
from pragmatic_ddd_local import CountingMetrics
from pragmatic_ddd_prometheus import PrometheusMetrics


class TestNone(MetricsContract):
    @pytest.fixture
    def metrics(self) -> IEventMetrics:
        return NoMetrics()


class TestCounting(MetricsContract):
    @pytest.fixture
    def metrics(self) -> IEventMetrics:
        return CountingMetrics()


class TestPrometheus(MetricsContract):
    @pytest.fixture
    def metrics(self) -> IEventMetrics:
        return PrometheusMetrics(CollectorRegistry())
