"""The relay: claims and publishes the messages that the eager path did not deliver."""

from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay

__all__ = ["OutboxRelay"]
