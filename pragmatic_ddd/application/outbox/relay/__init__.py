"""The relay: claims and sends the messages that the eager path has not sent."""

from pragmatic_ddd.application.outbox.relay.loop import OutboxRelay

__all__ = ["OutboxRelay"]
