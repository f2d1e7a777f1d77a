"""How recent a heartbeat must be for a subscriber to count as served by a worker."""

from pragmatic_ddd.application.durable.monitor import HEARTBEAT_INTERVAL

SERVED_WITHIN = 3 * HEARTBEAT_INTERVAL
