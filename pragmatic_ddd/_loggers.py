"""Creates the library's loggers, which are all below ``pragmatic_ddd`` and redact their records."""

import logging

from pragmatic_ddd._redaction import redacted_error
from pragmatic_ddd._secret_text import without_secrets

# Created when the package is imported, and never used. So it is disabled only by a configuration
# that disables the existing loggers. ``pragmatic_ddd`` itself would not show that: a later
# configuration that names it enables it again, but not the loggers below it.
CANARY = logging.getLogger(__name__)


def get_logger(module: str) -> logging.Logger:
    """Return a module's logger, such as ``pragmatic_ddd.kafka`` for ``pragmatic_ddd_kafka``."""
    if module.startswith("pragmatic_ddd_"):
        module = module.replace("pragmatic_ddd_", "pragmatic_ddd.", 1)
    logger = logging.getLogger(module)
    # Each logger needs the filter, because a record that propagates skips those of its ancestors.
    logger.addFilter(_redact)  # added only once
    return logger


def _redact(record: logging.LogRecord) -> bool:
    """Replace the errors in a record, because handlers and trackers format them on their own."""
    _, error, frames = record.exc_info or (None, None, None)
    if error is not None and (redacted := redacted_error(error)) is not error:
        record.exc_info = (type(redacted), redacted, frames)
    if isinstance(record.args, tuple):
        record.args = tuple(map(_redacted_argument, record.args))
    return True


def _redacted_argument(argument: object) -> object:
    if isinstance(argument, BaseException):
        return redacted_error(argument)
    # A URL or a described error has a colon. The arguments of a successful call are not searched.
    if type(argument) is str and ":" in argument:
        return without_secrets(argument)
    return argument
