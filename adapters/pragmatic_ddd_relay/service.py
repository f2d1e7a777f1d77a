"""The released import path of ``RelayService``."""

from pragmatic_ddd.application.outbox.relay.service import RelayService

__all__ = ["RelayService"]
