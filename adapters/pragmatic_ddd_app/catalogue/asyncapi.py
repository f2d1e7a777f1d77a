"""A catalogue as an AsyncAPI 3.0 document."""

import hashlib
import json
import re

from pragmatic_ddd.application.events import wire_format
from pragmatic_ddd_app.catalogue.json_schema import embedded
from pragmatic_ddd_app.catalogue.model import Catalogue, CatalogueEvent, Json

# The protocol, and the prefix of CloudEvents attributes. The adapters need not be installed.
_BROKERS = {
    "kafka": ("kafka", "ce_"),
    "rabbitmq": ("amqp", "cloudEvents_"),
    "redis": ("redis", "ce_"),
    "rocketmq": ("rocketmq", "ce_"),
    "rocketmq-grpc": ("rocketmq", "ce_"),
}
_FOREIGN = (
    "This topic also carries messages in a foreign format, which the schemas do not describe."
)
_CHANNELS_WITHOUT_TOPIC = {
    "timeouts": "A timeout reaches only the saga instance that set it.",
    "events": "The event manager does not name its topics.",
    "local": "These events are delivered without a broker.",
}


def asyncapi_of(catalogue: Catalogue) -> Json:
    """Return the document. Its version is a hash of its content."""
    builder = _Builder(catalogue)
    for event in catalogue.events:
        builder.add(event)
    content = builder.content()
    version = hashlib.sha256(json.dumps(content).encode()).hexdigest()[:12]
    info = {"title": catalogue.service, "version": version}
    return {"asyncapi": "3.0.0", "info": info, **content}


class _Builder:
    def __init__(self, catalogue: Catalogue) -> None:
        self._catalogue = catalogue
        self._protocol, self._prefix = _BROKERS.get(catalogue.broker, ("", ""))
        self._channel_keys: dict[tuple[str | None, str], str] = {}
        self._channels: Json = {}
        self._operations: Json = {}
        self._messages: Json = {}

    def add(self, event: CatalogueEvent) -> None:
        key = _new_key(event.name, self._messages)
        self._messages[key] = self._message(event, key)
        if event.is_published:
            reasons = [f"Recurs as `{schedule}`." for schedule in event.schedules]
            reasons += [
                f"Broadcast by subscriber `{subscriber}`." for subscriber in event.broadcast_by
            ]
            summary = f"The application {'publishes' if reasons else 'may publish'} {event.name}."
            send = {"action": "send", "summary": summary, "description": " ".join(reasons)}
            channel = self._channel(
                event.topic, "events" if self._catalogue.has_broker else "local"
            )
            self._add_operation("send", send, channel, key)
        for receiver in event.receivers:
            kind, verb = (
                "Saga" if receiver.is_saga else "Subscriber",
                "starts with" if receiver.starts else "handles",
            )
            receive = {
                "action": "receive",
                "title": receiver.name,
                "summary": f"{kind} {receiver.name} {verb} {event.name}.",
                "description": receiver.description,
                "x-consumer-group": self._catalogue.group if receiver.topics else None,
            }
            topics: list[str | None] = [*receiver.topics]
            for topic in topics or [None]:
                channel = self._channel(topic, "timeouts" if receiver.is_timeout else "local")
                self._add_operation(f"{receiver.name}.receive", receive, channel, key)

    def content(self) -> Json:
        server = {
            "host": "{host}",
            "protocol": self._protocol,
            "variables": {"host": {"description": "The broker's host and port."}},
        }
        return {
            **({"servers": {"broker": server}} if self._protocol else {}),
            "channels": self._channels,
            "operations": self._operations,
            "components": {"messages": self._messages},
        }

    def _message(self, event: CatalogueEvent, key: str) -> Json:
        if event.is_java:
            summary = "Sent in the Java framework's format, which has no headers or schema."
            return {"name": event.name, "summary": summary, "description": event.description}
        pointer = f"#/components/messages/{key}/payload"
        return _without_empty(
            {
                "name": event.name,
                "description": event.description,
                "contentType": (event.schema or event.broadcast_by) and "application/json",
                "headers": self._prefix and event.topics and self._headers(event),
                "payload": event.schema and embedded(event.schema, pointer),
                "x-version": event.version,
                "x-aliases": list(event.aliases),
            }
        )

    def _headers(self, event: CatalogueEvent) -> Json:
        attributes: Json = {
            wire_format.SPECVERSION: {"const": "1.0"},
            wire_format.ID: {"description": "The event id, for deduplication."},
            wire_format.SOURCE: {"description": "The sender."},
            wire_format.TYPE: {"enum": [event.name, *event.aliases]},
            wire_format.SUBJECT: {"description": "The aggregate's key."},
            wire_format.EVENTVERSION: {"const": str(event.version)},
        }
        required = (wire_format.SPECVERSION, wire_format.ID, wire_format.TYPE)
        return {
            "type": "object",
            "description": "CloudEvents attributes in binary mode.",
            "properties": {
                self._prefix + name: {"type": "string", **rule} for name, rule in attributes.items()
            },
            "required": [self._prefix + name for name in required],
        }

    def _channel(self, topic: str | None, fallback: str) -> str:
        """Return the key of the topic's channel, or else the fallback's. First use adds it."""
        name = fallback if topic is None else topic
        if key := self._channel_keys.get((topic, name)):
            return key
        if topic is None:
            description = _CHANNELS_WITHOUT_TOPIC[name]
        else:
            description = _FOREIGN if topic in self._catalogue.foreign_topics else ""
        key = self._channel_keys[topic, name] = _new_key(name, self._channels)
        details = _without_empty({"description": description})
        # AsyncAPI reads these characters as a parameter, a query or a fragment.
        address = topic and re.sub(r"[{}?#]", lambda match: f"%{ord(match[0]):X}", topic)
        self._channels[key] = {"address": address, **details, "messages": {}}
        return key

    def _add_operation(self, name: str, operation: Json, channel: str, message: str) -> None:
        self._channels[channel]["messages"][message] = {"$ref": f"#/components/messages/{message}"}
        self._operations[_new_key(f"{name}.{message}", self._operations)] = {
            **_without_empty(operation),
            "channel": {"$ref": f"#/channels/{channel}"},
            "messages": [{"$ref": f"#/channels/{channel}/messages/{message}"}],
        }


def _new_key(name: str, taken: Json) -> str:
    """Return an unused key that is valid for a component, and needs no escaping in a reference."""
    key = re.sub(r"[^A-Za-z0-9._-]", "_", name)
    while key in taken:
        key += "_"
    return key


def _without_empty(members: Json) -> Json:
    return {name: value for name, value in members.items() if value}
