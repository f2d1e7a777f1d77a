"""Warnings about a mapping or a handler, which would otherwise repeat in every transaction."""

import functools
import logging

_logger = logging.getLogger(__name__)


@functools.lru_cache(maxsize=1000)
def warn_once(problem: str, fix: str) -> None:
    """Log a problem at its first occurrence."""
    _logger.warning("%s: %s", problem, fix)
