"""An application's mode, and what change data capture needs from its other parts."""

import sys
from typing import TYPE_CHECKING, Any, cast

from pragmatic_ddd.application.configuration import (
    LayeredConfigurationSource,
    MappingConfigurationSource,
)
from pragmatic_ddd.application.diagnosis import Problem
from pragmatic_ddd.application.outbox import ConfirmationLoop, OutboxRelayConfig
from pragmatic_ddd.application.outbox.config import checked_mode
from pragmatic_ddd.application.outbox.sending.own_work import IOwnWork
from pragmatic_ddd.domain import Job
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports import IConfigurationSource, IEventMetrics, OutboxMode
from pragmatic_ddd_app.wiring.messaging import Messaging
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore
from pragmatic_ddd_sqlalchemy.backends.selection import backend_of
from pragmatic_ddd_sqlalchemy.store.cdc import LARGEST_RECORD_BYTES

if TYPE_CHECKING:
    from pragmatic_ddd_cdc import CdcConnector

# What the default of kafka.largest-body-bytes leaves for the key and the headers.
_HEADROOM_BYTES = LARGEST_RECORD_BYTES - 1_000_000
_WAYS_OUT = "set outbox.mode to relay; a test can keep the mode with the outbox_tester fixture"


def chosen_mode(given: str | None, settings: IConfigurationSource, store: object) -> OutboxMode:
    """Return the ``mode`` argument, else the setting, else the mode of a custom store.

    Raises:
        ConfigurationError: The mode is invalid, or a custom store has another.
    """
    if given is None and settings.get("outbox.mode") is None:
        return store.mode if isinstance(store, SqlAlchemyOutboxStore) else OutboxMode.RELAY
    try:
        mode = OutboxRelayConfig.bind(settings).mode if given is None else checked_mode(given)
    except ValueError as error:
        raise ConfigurationError([str(error)]) from None
    if isinstance(store, SqlAlchemyOutboxStore) and store.mode is not mode:
        problem = (
            f"the mode is {mode}, but that of the store is {store.mode}: create it with "
            f'SqlAlchemyOutboxStore(..., mode="{mode}")'
        )
        raise ConfigurationError([problem])
    return mode


def with_mode(settings: IConfigurationSource, mode: OutboxMode) -> IConfigurationSource:
    """Return settings in which ``outbox.mode`` is that of the store."""
    if settings.get("outbox.mode") is None:
        return settings
    return LayeredConfigurationSource([MappingConfigurationSource({"outbox.mode": mode}), settings])


def is_in_use(store: SqlAlchemyOutboxStore, settings: IConfigurationSource) -> bool:
    """Return whether the ``cdc.*`` settings matter. Other software may use ``CDC_`` variables."""
    return store.mode is not OutboxMode.RELAY or bool(settings.get("cdc.connect-url"))


def largest_record_bytes(manager: object) -> int:
    """Return the size limit for a connector that replaces this event manager."""
    if not _is_kafka(manager):
        return LARGEST_RECORD_BYTES
    body_bytes: int = cast("Any", manager).config.largest_body_bytes
    return body_bytes + _HEADROOM_BYTES


def broker_problem(manager: object) -> Problem | None:
    """Return why no connector can replace this event manager, if so."""
    if _is_kafka(manager):
        return None
    return Problem(
        f"change data capture needs Kafka, got {type(manager).__name__}",
        f'pass broker="kafka://...", or {_WAYS_OUT}',
    )


def database_problem(store: SqlAlchemyOutboxStore) -> Problem | None:
    """Return why no connector can read this store's database, if so."""
    if backend_of(store.engine.dialect).cdc is not None:
        return None
    return Problem("change data capture needs PostgreSQL, MariaDB or MySQL, got SQLite", _WAYS_OUT)


def job_names(messaging: Messaging) -> set[str]:
    """Return the names of the local jobs and the commands."""
    return {event.event_type for event in messaging.events if issubclass(event, Job)}


def confirmation_for(
    connector: "CdcConnector", metrics: IEventMetrics, own_work: IOwnWork
) -> ConfirmationLoop:
    """Return the loop that confirms what a connector has sent, or raise ``ConfigurationError``."""
    if connector.settings.connect_url is None:
        problem = (
            f"outbox.mode is {connector.store.mode}, so the relay role must ask Kafka Connect what "
            "it has sent: set cdc.connect-url (CDC_CONNECT_URL), as in http://connect:8083"
        )
        raise ConfigurationError([problem])
    return connector.internals.confirmation_of_service(own_work, metrics)


def _is_kafka(manager: object) -> bool:
    adapter = sys.modules.get("pragmatic_ddd_kafka")
    return adapter is not None and isinstance(manager, adapter.KafkaEventManager)
