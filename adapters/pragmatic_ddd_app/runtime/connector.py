"""Creates an application's connector for change data capture from its declarations."""

from typing import TYPE_CHECKING, Any

from pragmatic_ddd.application.outbox.destination.identity import destination_of
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.registry.durable import DurableSetup
from pragmatic_ddd_app.runtime.own_work import stored_for
from pragmatic_ddd_app.wiring.cdc import broker_problem, database_problem
from pragmatic_ddd_app.wiring.outbox import Wiring

if TYPE_CHECKING:
    from pragmatic_ddd_cdc import CdcConnector


def connector_for(wiring: Wiring, setup: DurableSetup) -> "CdcConnector":
    """Return the connector that sends what an event manager would.

    Raises:
        ConfigurationError: The database or the broker is not supported, or a setting is invalid.
    """
    messaging = wiring.messaging
    manager: Any = messaging.inspected  # importing KafkaEventManager requires its client
    if problem := database_problem(wiring.store) or broker_problem(manager):
        raise ConfigurationError([str(problem)])
    # Imported here, because the connector needs the kafka extra.
    from pragmatic_ddd_cdc import CdcConfig, CdcConnector
    from pragmatic_ddd_cdc.own_service import OwnService

    boundary = setup.boundary
    published = boundary.published
    names = [event.event_type for event in published]
    aliases = [alias for event in published for alias in event.event_aliases]
    service = OwnService(
        destination=destination_of(manager, wiring.relay_config, setup.group),
        stored_for=stored_for(messaging.service.name, setup.group),
        published={*names, *aliases},
        commands=boundary.command_names(),
        foreign_topics=list(messaging.formats),
    )
    return CdcConnector(
        store=wiring.store,
        settings=CdcConfig.bind(wiring.settings),
        kafka=manager.config,
        topics=manager.topics,
        event_types=names,
        event_aliases=aliases,
        source=manager.source,
        oauth_callback=manager.oauth_callback,
        metrics=messaging.metrics,
        _service=service,
    )
