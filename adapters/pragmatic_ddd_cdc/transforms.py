"""The stock transforms that turn Debezium's change event into the record that a relay would send.

No transform reads an optional member of a JSON column, but ``EventRouter`` can apply a regular
expression to a column to choose the topic. So the change event is saved in headers and routed three
times: to its time, to its ``traceparent`` and finally to its real topic. After each of the first
two, the "topic" is copied to a header, and the change event is restored.

The connector of an ``Application`` drops a row that is not SENT, unless its name is that of an
event or a command. Jobs are inserted as PENDING, so it also drops one that a later release adds.
"""

import re
from collections.abc import Iterable, Iterator, Mapping

from pragmatic_ddd.application.inputs.timestamp import TIMESTAMP
from pragmatic_ddd_cdc.own_service import OwnService

_KAFKA = "org.apache.kafka.connect.transforms"
_ROUTER = "io.debezium.transforms.outbox.EventRouter"
_INSERT_FIELD = f"{_KAFKA}.InsertField$Value"
_HEADER_FROM = f"{_KAFKA}.HeaderFrom$Value"
_INSERT_HEADER = f"{_KAFKA}.InsertHeader"
_DROP_HEADERS = f"{_KAFKA}.DropHeaders"
_TO_VALUE = "io.debezium.transforms.HeaderToValue"
_RENAME = f"{_KAFKA}.SetSchemaMetadata$Value"
_REGEX_ROUTER = f"{_KAFKA}.RegexRouter"
_FILTER = f"{_KAFKA}.Filter"
# None of them drops an insert.
TYPES = (
    *(_ROUTER, _INSERT_FIELD, _HEADER_FROM, _INSERT_HEADER),
    *(_DROP_HEADERS, _TO_VALUE, _RENAME, _REGEX_ROUTER),
)

_HEADER_OF_COLUMN = {
    "message_id": "ce_id",
    "event_type": "ce_type",
    "aggregate_id": "ce_subject",
    "aggregate_type": "ce_aggregatetype",
    "aggregate_version": "ce_aggregateversion",
    "event_index": "ce_eventindex",
    "event_version": "ce_eventversion",
    "headers": "ce_headers",
}
COLUMNS = ("id", "payload", *_HEADER_OF_COLUMN)

_ENVELOPE = "after,source,op,ts_ms"
_TRACEPARENT = "[0-9a-f]{2}-[0-9a-f]{32}-[0-9a-f]{16}-[0-9a-f]{2}"
# For each attribute: its column, its syntax, and the text before it. The time is found only where
# ``occurred_at_in`` finds it too; otherwise a consumer would decode an additional header.
_EXTRACTED = {
    "time": ("payload", TIMESTAMP, r'\{(?>[^{]{0,1000}?"occurred_at")\s*:\s*"'),
    "traceparent": ("headers", _TRACEPARENT, r'.*?[{ ]"traceparent": "'),
}

_UNSENT_HEADER = "outbox-unsent"
PUBLISHED_PATTERN = "predicates.published.pattern"
# The beginnings of the other properties that decide which rows are dropped.
DROP_PREFIXES = ("transforms.unsent_", "predicates.unsent_", "predicates.published.type")

_Transform = tuple[str, dict[str, str]]

# No event name contains a space.
OTHER_TYPES = "other events"
HEARTBEAT_TYPE = "cdc heartbeat"
# In a group, so that ``routes_of`` does not take it for the route of an event.
_HEARTBEAT_ROUTE = f"(?:type:{HEARTBEAT_TYPE})"


def transform_properties(
    *,
    source: str,
    topics: Mapping[str, str],
    default_topic: str | None,
    heartbeat_topic: str,
    extract_headers: bool,
    heartbeat_rows: bool = False,
    service: OwnService | None = None,
) -> dict[str, str]:
    """Return the properties ``transforms*`` and ``predicates*``.

    Args:
        source: The CloudEvents source.
        topics: The topic of each event type.
        default_topic: The topic of other types. Without one, such an event stops the task.
        heartbeat_topic: The topic of the records that stay unchanged.
        extract_headers: Whether to add ``ce_time`` and ``ce_traceparent``.
        heartbeat_rows: Whether to route rows of ``HEARTBEAT_TYPE`` to ``heartbeat_topic``.
        service: The service whose local jobs are dropped, and whose events are marked.
    """
    extracted = list(_EXTRACTED) if extract_headers else []
    constants = {"specversion": "1.0", "source": source}
    if service is not None:
        constants["storedfor"] = service.stored_for
    chain = dict(_attributes(constants, extracted))
    chain.update(_message() if service is None else _message_of_service(service))
    if heartbeat_rows:
        route = {"regex": _HEARTBEAT_ROUTE, "replacement": heartbeat_topic}
        chain["heartbeat"] = {"type": _REGEX_ROUTER} | route
    chain.update(_routes(topics, default_topic))
    patterns = {"heartbeat": regex_literal(heartbeat_topic)}
    patterns |= {name: _EXTRACTED[name][1] for name in extracted}
    if service is not None:
        patterns["unsent_row"] = "status:(?:PENDING|PROCESSING|FAILED)"
        patterns["published"] = f"type:(?:{_any_of(service.published)})"
        if service.commands:
            patterns["command"] = f"type:(?:{_any_of(service.commands)})"
        if service.foreign_topics:
            patterns["foreign"] = _any_of(service.foreign_topics)
            chain["unmark_foreign"] = _drop_header("ce_storedfor", "foreign")
    properties = {"transforms": ",".join(chain)}
    for name, options in chain.items():
        condition = {} if "predicate" in options else {"predicate": "heartbeat", "negate": "true"}
        properties |= {f"transforms.{name}.{k}": v for k, v in (options | condition).items()}
    properties["predicates"] = ",".join(patterns)
    for name, pattern in patterns.items():
        properties[f"predicates.{name}.type"] = f"{_KAFKA}.predicates.TopicNameMatches"
        properties[f"predicates.{name}.pattern"] = pattern
    if service is not None:
        properties["predicates"] += ",unsent_record"
        properties["predicates.unsent_record.type"] = f"{_KAFKA}.predicates.HasHeaderKey"
        properties["predicates.unsent_record.name"] = _UNSENT_HEADER
    return properties


def published_names(properties: Mapping[str, str]) -> set[str]:
    """Return the names that an application's connector with such properties never drops."""
    choices = properties.get(PUBLISHED_PATTERN, "").removeprefix("type:(?:").removesuffix(")")
    return {_unescaped(choice) for choice in choices.split("|") if choice}


def routes_heartbeats(properties: Mapping[str, str]) -> bool:
    """Return whether such properties keep rows of ``HEARTBEAT_TYPE`` off the event topics."""
    is_listed = "heartbeat" in properties.get("transforms", "").split(",")
    return is_listed and properties.get("transforms.heartbeat.regex") == _HEARTBEAT_ROUTE


def routed_topic(properties: Mapping[str, str], event_type: str) -> str | None:
    """Return the topic to which such properties send an event type, if any."""
    routes = routes_of(properties)
    return routes.get(event_type, routes.get(OTHER_TYPES))


def routes_of(properties: Mapping[str, str]) -> dict[str, str]:
    """Return the topic of each event type that such properties list, and of ``OTHER_TYPES``."""
    routes: dict[str, str] = {}
    for name in properties.get("transforms", "").split(","):
        regex = properties.get(f"transforms.{name}.regex", "")
        topic = properties.get(f"transforms.{name}.replacement")
        if regex.startswith("type:") and topic and OTHER_TYPES not in routes:
            for choice in regex.removeprefix("type:(?:").removesuffix(")").split("|"):
                routes.setdefault(OTHER_TYPES if choice == ".*" else _unescaped(choice), topic)
    return routes


def regex_literal(text: str) -> str:
    """Escape text for a Java regular expression, which Connect may split at commas."""
    escaped = re.sub(r"[^A-Za-z0-9_.-]", lambda found: f"\\x{{{ord(found[0]):x}}}", text)
    return escaped.replace(".", r"\.")


def _unescaped(literal: str) -> str:
    text = literal.replace(r"\.", ".")
    return re.sub(r"\\x\{([0-9a-f]{1,5})\}", lambda found: chr(int(found[1], 16)), text)


def _any_of(names: Iterable[str]) -> str:
    return "|".join(regex_literal(name) for name in sorted(names))


def _attributes(constants: Mapping[str, str], extracted: list[str]) -> Iterator[_Transform]:
    # InsertHeader would parse these values, and send 1.0 as 1.
    for name, value in constants.items():
        yield name, {"type": _INSERT_FIELD, "static.field": f"ce_{name}", "static.value": value}
    yield "save", _to_headers(",".join([*(f"ce_{name}" for name in constants), _ENVELOPE]))
    for name in extracted:
        column, syntax, before = _EXTRACTED[name]
        router = _router(column, f'(?s){before}({syntax})".*', "$1", "id:envelope")
        yield f"{name}_find", router | {"table.field.event.payload": "event_index"}
        is_found = {"predicate": name}
        yield f"{name}_field", {"type": _INSERT_FIELD, "topic.field": f"ce_{name}"} | is_found
        yield f"{name}_header", _to_headers(f"ce_{name}") | is_found
        yield from _restore(name)


def _restore(name: str) -> Iterator[_Transform]:
    restore = {"headers": _ENVELOPE, "fields": _ENVELOPE, "operation": "copy"}
    yield f"{name}_restore", {"type": _TO_VALUE} | restore
    yield f"{name}_rename", {"type": _RENAME, "schema.name": "outbox.Envelope"}


def _message_of_service(service: OwnService) -> Iterator[_Transform]:
    """A transform has only one predicate, so a header carries the status to the filter."""
    router = _router("status", "(.*)", "status:$1", "id:envelope")
    yield "unsent_find", router | {"table.field.event.payload": "event_index"}
    header = {"header": _UNSENT_HEADER, "value.literal": "true", "predicate": "unsent_row"}
    yield "unsent_header", {"type": _INSERT_HEADER} | header
    yield from _restore("unsent")
    yield from _message()
    yield "unsent_keep", _drop_header(_UNSENT_HEADER, "published")
    yield "unsent_drop", {"type": _FILTER, "predicate": "unsent_record"}
    if service.commands:
        yield "unmark_command", _drop_header("ce_storedfor", "command")


def _drop_header(header: str, predicate: str) -> dict[str, str]:
    return {"type": _DROP_HEADERS, "headers": header, "predicate": predicate}


def _message() -> Iterator[_Transform]:
    placement = ",".join(f"{column}:header:{name}" for column, name in _HEADER_OF_COLUMN.items())
    # A colon is invalid in a topic, so no route applies to the result of another.
    yield "event", _router("event_type", "(?s)(.*)", "type:$1", placement)
    yield "clean", {"type": _DROP_HEADERS, "headers": f"id,{_ENVELOPE}"}
    content_type = {"header": "content-type", "value.literal": "application/json"}
    yield "content_type", {"type": _INSERT_HEADER} | content_type


def _routes(topics: Mapping[str, str], default_topic: str | None) -> Iterator[_Transform]:
    patterns = {
        topic: _any_of(name for name in topics if topics[name] == topic)
        for topic in sorted(set(topics.values()) - {default_topic})
    }
    if default_topic is not None:
        patterns[default_topic] = ".*"
    for index, (topic, pattern) in enumerate(patterns.items(), 1):
        route = {"regex": f"type:(?:{pattern})", "replacement": topic}
        yield f"topic_{index}", {"type": _REGEX_ROUTER} | route


def _to_headers(fields: str) -> dict[str, str]:
    return {"type": _HEADER_FROM, "fields": fields, "headers": fields, "operation": "copy"}


def _router(column: str, regex: str, replacement: str, placement: str) -> dict[str, str]:
    return {
        "type": _ROUTER,
        "table.field.event.id": "message_id",
        "table.field.event.key": "aggregate_id",
        "table.fields.additional.placement": placement,
        "route.by.field": column,
        "route.topic.regex": regex,
        "route.topic.replacement": replacement,
    }
