"""A stand-in for the client of your mail service."""

import logging

logger = logging.getLogger(__name__)


class Mailer:
    def send(self, text: str, *, idempotency_key: str) -> None:
        """Send a mail. A job can run twice, so the mail service should ignore a repeated key."""
        logger.info("mail %s: %s", idempotency_key, text)
