"""The types of the keyword arguments of ``Application.service``."""

from collections.abc import Iterable, Mapping, Sequence
from typing import TypedDict

import punq

from pragmatic_ddd.application.events.formats import Formats
from pragmatic_ddd.application.outbox.encoding import HeaderSource
from pragmatic_ddd.domain import AggregateRoot, DomainEvent, Saga
from pragmatic_ddd.ports import (
    IConfigurationSource,
    IEventMetrics,
    IEventSerializer,
    ITopicResolver,
    OutboxMode,
)
from pragmatic_ddd_app.host_container import OpenScope
from pragmatic_ddd_app.middleware import Middleware
from pragmatic_ddd_app.router import Router
from pragmatic_ddd_app.wiring.arguments import EventManagerArgument
from pragmatic_ddd_app.wiring.sessions import SessionFactory
from pragmatic_ddd_sqlalchemy import SqlAlchemyOutboxStore


class ServiceOptions(TypedDict, total=False):
    """The optional arguments of ``Application``."""

    events: Iterable[type[DomainEvent]]
    broker: str | None
    topic: str | ITopicResolver | None
    group: str | None
    source: str
    formats: Formats | None
    roles: str | Iterable[str]
    durable: bool
    sagas: Iterable[type[Saga]]
    routers: Iterable[Router]
    container: punq.Container | OpenScope | None
    middleware: Iterable[Middleware]
    propagate: Iterable[str]
    sessions: SessionFactory | None
    mode: OutboxMode | str | None
    settings: Mapping[str, object] | IConfigurationSource | None
    serializer: IEventSerializer | None
    event_manager: EventManagerArgument | None
    store: SqlAlchemyOutboxStore | None
    archive: bool
    aggregate_index: bool
    metrics: IEventMetrics | None
    headers: HeaderSource
    detect_gaps: Sequence[type[AggregateRoot]]
    largest_payload_bytes: int
    strict: bool
    tracing: bool
    prepare_sqlite: bool
