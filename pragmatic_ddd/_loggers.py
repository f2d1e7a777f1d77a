"""Names the library's loggers, so that configuring ``pragmatic_ddd`` covers the adapters too."""

import logging

# Created when the package is imported, and never used. So it is disabled only by a configuration
# that disables the existing loggers. ``pragmatic_ddd`` itself would not show that: a later
# configuration that names it enables it again, but not the loggers below it.
CANARY = logging.getLogger(__name__)


def get_logger(module: str) -> logging.Logger:
    """Return a module's logger, such as ``pragmatic_ddd.kafka`` for ``pragmatic_ddd_kafka``."""
    if module.startswith("pragmatic_ddd_"):
        module = module.replace("pragmatic_ddd_", "pragmatic_ddd.", 1)
    return logging.getLogger(module)
