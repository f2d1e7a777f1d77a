"""The program of ``test_disabled_loggers.py``."""

import logging.config
import sys

from pragmatic_ddd import DomainEvent
from pragmatic_ddd.application.outbox import OutboxRelay
from pragmatic_ddd_local import InMemoryEventManager, InMemoryOutboxStore
from pragmatic_ddd_orjson import EventTypeRegistry, OrjsonEventSerializer


class Paid(DomainEvent, name="relay.paid"):
    pass


def relay_after_dict_config():
    logging.config.dictConfig({"version": 1, "disable_existing_loggers": False})
    _run_relay()
    sys.stderr.write("disabling\n")
    logging.config.dictConfig({"version": 1})
    # This enables the named logger again, but not those below it.
    logging.config.dictConfig({"version": 1, "loggers": {"pragmatic_ddd": {"level": "INFO"}}})
    _run_relay()
    _run_relay()


def _run_relay():
    events = InMemoryEventManager(OrjsonEventSerializer(EventTypeRegistry(Paid)))
    events.register_subscriber("audit", Paid, lambda _: None)
    with events:
        OutboxRelay(store=InMemoryOutboxStore(), publisher=events).run_once()
