"""Kill, stop and restart servers while the writers and the relay are running."""

from tests.acceptance.faults.restart.part import run

__all__ = ["run"]
