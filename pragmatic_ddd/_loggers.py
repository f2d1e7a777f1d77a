"""Names the library's loggers, so that configuring ``pragmatic_ddd`` covers the adapters too."""

import logging


def get_logger(module: str) -> logging.Logger:
    """Return a module's logger, such as ``pragmatic_ddd.kafka`` for ``pragmatic_ddd_kafka``."""
    if module.startswith("pragmatic_ddd_"):
        module = module.replace("pragmatic_ddd_", "pragmatic_ddd.", 1)
    return logging.getLogger(module)
