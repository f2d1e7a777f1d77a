"""The catalogue page: each event with its fields, topics, subscribers and sagas."""

import json
import threading
from collections.abc import Iterator
from typing import Any

import attrs
from starlette.responses import Response

from pragmatic_ddd.domain import DomainEvent
from pragmatic_ddd_app import Application
from pragmatic_ddd_app.catalogue.model import CatalogueEvent, Json, catalogue_of
from pragmatic_ddd_console.rendering import Routes, Visit
from pragmatic_ddd_console.workers import Workers

_STANDARD_FIELDS = tuple(attrs.fields_dict(DomainEvent))  # type: ignore[arg-type]  # an attrs class


@attrs.frozen
class CataloguePage:
    """The page of one application. It needs neither the database nor the broker."""

    app: Application[Any] | None
    workers: Workers
    _lock: threading.Lock = attrs.field(factory=threading.Lock, init=False)

    def routes(self) -> Routes:
        """Return the page by method and path."""
        return {("GET", "/catalogue"): self.workers.page(self._page)}

    def _page(self, visit: Visit) -> Response:
        if self.app is None:
            return visit.render("catalogue", catalogue=None)
        with self._lock:  # reading the subscribers adds those that a router has gained
            catalogue = catalogue_of(self.app)
        text = visit.query("search").strip().casefold()
        events = [
            (event, list(_fields(event.schema)))
            for event in catalogue.events
            if _mentions(event, text)
        ]
        return visit.render(
            "catalogue", catalogue=catalogue, events=events, standard=_STANDARD_FIELDS
        )


def _mentions(event: CatalogueEvent, text: str) -> bool:
    names = [event.name, *event.aliases, *event.topics, *event.broadcast_by]
    return any(
        text in name.casefold()
        for name in (*names, *(receiver.name for receiver in event.receivers))
    )


def _fields(schema: object, path: str = "") -> Iterator[tuple[str, str, bool]]:
    """Yield the path and type of each field, including nested ones, and whether it is required."""
    if not isinstance(schema, dict):
        return
    for name, member in schema.get("properties", {}).items():
        inner = f"{path}.{name}" if path else name
        if inner not in _STANDARD_FIELDS:
            yield inner, _type(member), name in schema.get("required", ())
            yield from _fields(member, inner)
    yield from _fields(schema.get("items"), f"{path}[]")
    yield from _fields(schema.get("additionalProperties"), f"{path}.*")
    variants = [variant for variant in schema.get("anyOf", ()) if variant != {"type": "null"}]
    for variant in variants:
        yield from _fields(variant, f"{path}({_type(variant)})" if len(variants) > 1 else path)
    for name, recursive_type in schema.get("definitions", {}).items():
        yield from _fields(recursive_type, f"({name})")


def _type(schema: Json | bool) -> str:  # noqa: FBT001  # true is a schema
    match schema:
        case {"$ref": name} | {"allOf": [_, {"$ref": name}]}:
            names = [name.rpartition("/")[2]]
        case {"anyOf": members}:
            names = [_type(member) for member in members]
        case {"const": value}:
            names = [json.dumps(value, ensure_ascii=False)]
        case {"enum": values}:
            names = [json.dumps(choice, ensure_ascii=False) for choice in values]
        case {"items": list(members)}:
            names = [f"[{', '.join(map(_type, members))}]"]
        case {"items": member}:
            names = [f"array<{_type(member)}>"]
        case {"additionalProperties": dict(member)}:
            names = [f"map<{_type(member)}>"]
        # A number may also be a string, for the values that JSON cannot represent.
        case {"title": name} | {"format": name} | {"type": str(name) | [name, "string"]}:
            names = [name.removeprefix("x-")]
        case {"type": members}:
            names = members
        case _:
            names = ["any"]
    return " | ".join(dict.fromkeys(names))
