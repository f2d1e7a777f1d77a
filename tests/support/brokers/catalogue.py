"""Look up brokers by name. Imports are lazy because each broker needs its client library."""

import importlib

from tests.support.brokers.broker import Broker

#: In the order of reports.
NAMES = ("rocketmq", "rocketmq_grpc", "kafka", "rabbitmq", "redis")


def broker(name: str) -> Broker:
    """Return the broker of that name.

    Raises:
        KeyError: There is none.
    """
    if name not in NAMES:
        raise KeyError(name)
    module = importlib.import_module(f"tests.support.brokers.{name}")
    made: Broker = module.BROKER
    return made
