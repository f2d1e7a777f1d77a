"""Describes the Prometheus metrics, from their collectors."""

import functools
from collections.abc import Callable, Sequence
from unittest import mock

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

from docs.generator.markdown import code_list, table
from pragmatic_ddd_prometheus import instruments

_PREFIX = "pragmatic_ddd_"


def overview() -> str:
    """Return the table of all metrics, without their common prefix."""
    labels: dict[str, Sequence[str]] = {}

    # A collector has no public attribute for its label names, so note them as it is created.
    def create(
        kind: Callable[..., object],
        name: str,
        text: str,
        labelnames: Sequence[str] = (),
        **options: object,
    ) -> object:
        labels[name.removeprefix(_PREFIX)] = labelnames
        return kind(name, text, labelnames, **options)

    registry = CollectorRegistry()
    with mock.patch.multiple(
        instruments,
        Counter=functools.partial(create, Counter),
        Gauge=functools.partial(create, Gauge),
        Histogram=functools.partial(create, Histogram),
    ):
        instruments.Instruments(registry)
    rows = []
    for metric in registry.collect():
        name = metric.name.removeprefix(_PREFIX)
        series = f"{name}_total" if metric.type == "counter" else name
        rows.append((f"`{series}`", metric.type, code_list(labels[name]), metric.documentation))
    return table(("Name", "Type", "Labels", "Meaning"), sorted(rows))
