"""Outages: an offline, unresponsive or flapping broker, and poison messages."""

from tests.acceptance.faults.outage.part import run

__all__ = ["run"]
