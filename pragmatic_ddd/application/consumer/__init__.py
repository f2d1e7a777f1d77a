"""The consumer engine, which handles the messages that a broker adapter receives."""

from pragmatic_ddd.application.consumer.engine import ConsumerEngine
from pragmatic_ddd.application.consumer.processing import MessageProcessor

__all__ = ["ConsumerEngine", "MessageProcessor"]
