"""The path from which the pages of releases up to 0.8.0 import ``python_blocks``."""

from tests.support.page import python_blocks

__all__ = ["python_blocks"]
