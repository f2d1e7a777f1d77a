"""The eager path: publishes events from a thread pool right after their commit."""

from pragmatic_ddd.application.outbox.eager.publisher import EagerOutboxPublisher

__all__ = ["EagerOutboxPublisher"]
