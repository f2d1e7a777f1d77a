"""Events over RocketMQ."""

from pragmatic_ddd import _moved_modules
from pragmatic_ddd_rocketmq.client import leave_process
from pragmatic_ddd_rocketmq.config import RocketMqConfig
from pragmatic_ddd_rocketmq.errors import NativeLibraryError, RocketMqStartError
from pragmatic_ddd_rocketmq.event_manager import RocketMqEventManager
from pragmatic_ddd_rocketmq.messages import checked_topic

__all__ = [
    "NativeLibraryError",
    "RocketMqConfig",
    "RocketMqEventManager",
    "RocketMqStartError",
    "checked_topic",
    "leave_process",
]


_moved_modules.register(__name__, {"outgoing_message": "messages", "process_end": "client"})
