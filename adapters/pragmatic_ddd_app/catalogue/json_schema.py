"""The payloads of a catalogue as one JSON Schema document."""

from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd_app.catalogue.model import Catalogue, Json


def json_schema_of(catalogue: Catalogue) -> Json:
    """Return a document with a definition for each event class.

    Raises:
        ConfigurationError: The serializer does not describe its payloads.
    """
    definitions: Json = {}
    for event in catalogue.events:
        if event.broadcast_by:
            continue
        if event.schema is None:
            fix = "use OrjsonEventSerializer, or add a method schema_of(event_class)"
            raise ConfigurationError([f"the serializer has no schema for {event.name}: {fix}"])
        definitions[event.name] = {
            **({"description": event.description} if event.description else {}),
            "x-version": event.version,
            **embedded(event.schema, f"#/definitions/{event.name}"),
        }
    return {
        "$schema": "http://json-schema.org/draft-07/schema#",
        "title": catalogue.service,
        "definitions": definitions,
    }


def embedded(schema: Json, pointer: str) -> Json:
    """Return a copy of a schema whose references work at ``pointer`` in another document."""

    def moved(name: str, value: object) -> object:
        if isinstance(value, dict):
            return {key: moved(key, member) for key, member in value.items()}
        if isinstance(value, list):
            return [moved("", member) for member in value]
        if name == "$ref" and isinstance(value, str) and value.startswith("#"):
            return pointer + value[1:]
        return value

    return {
        key: moved(key, member) for key, member in schema.items() if key not in ("$id", "$schema")
    }
