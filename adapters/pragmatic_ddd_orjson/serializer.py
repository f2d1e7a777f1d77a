"""A strict, annotation-driven JSON event serializer based on orjson and cattrs."""

import re
from typing import Any

import attrs
import orjson
from attrs import validators

from pragmatic_ddd.application.inputs.arguments import of_type
from pragmatic_ddd.domain import DomainEvent, Job
from pragmatic_ddd.domain.failures import describe_failure
from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError
from pragmatic_ddd_orjson.classes import fields_of
from pragmatic_ddd_orjson.converter import reportable
from pragmatic_ddd_orjson.event_types import EventTypeRegistry
from pragmatic_ddd_orjson.hooks import ConversionError, first_write_error
from pragmatic_ddd_orjson.job_payloads import in_job_payload
from pragmatic_ddd_orjson.limits import TOO_DEEP, exceeds_size
from pragmatic_ddd_orjson.schemas import document

# orjson reports a failed allocation as invalid JSON. The wording depends on its version.
_OUT_OF_MEMORY = re.compile(r"\bmemory\b")


@attrs.frozen
class OrjsonEventSerializer:
    """Serializes events as JSON, from which each value reads back equal, as its declared type.

    A value that would not round-trip is rejected with an error that names the field. The payload is
    a JSON object with members in field order. When deserializing, unknown members are ignored and
    fields with a default may be missing.

    A scalar or a collection may be an instance of a subclass, and an ``int`` is accepted for a
    ``float`` or a ``Decimal``. A ``Sequence`` is read as a list, and a ``Mapping`` as a dict.
    ``Any`` accepts only JSON types.

    JSON can be nested 254 levels deep when it is written, and 1,024 when it is read. Python's
    limits on recursion and on the digits of an integer also apply. Parsing takes many times the
    memory of the text, and a ``MemoryError`` is retried like any other failure.

    An error names the field and the types, but no value or dict key. If a validator or an upcaster
    has failed, it gives the class and the place of that exception, without its message.

    Attributes:
        registry: The classes that can be read. Writing needs no registration, but a class cannot
            use the name of a registered one.
        max_read_bytes: A larger payload is rejected before it is parsed. By default only the
            database or the broker limits the size.
    """

    registry: EventTypeRegistry
    max_read_bytes: int | None = attrs.field(
        default=None, kw_only=True, validator=validators.optional([of_type(int), validators.ge(1)])
    )

    def __attrs_post_init__(self) -> None:
        self.registry.check_upcasters()

    def serialize(self, event: DomainEvent) -> bytes:
        self.registry.check_writable(type(event))
        written: object = None
        token = in_job_payload.set(isinstance(event, Job))
        try:
            written = self.registry.codecs.hooks(type(event)).write(event)
            # Copied, because orjson's result keeps its whole buffer, which has at least 4 kB.
            return bytes(memoryview(orjson.dumps(written)))
        except ConversionError as error:
            failure = error
        except (orjson.JSONEncodeError, RecursionError) as error:
            failure = (
                first_write_error(written) or self._too_deep(event) or ConversionError(str(error))
            )
        finally:
            in_job_payload.reset(token)
        raise EventSerializationError(
            event.event_type, failure.path.removeprefix("."), failure.reason
        )

    def exceeds_size(self, event: DomainEvent, limit_bytes: int) -> bool:
        """Return whether the payload is certain to exceed a size, without building it."""
        if type(self).serialize is not OrjsonEventSerializer.serialize:
            return False  # a subclass may compress or leave out fields
        codecs = self.registry.codecs
        if codecs.internals.may_shorten_built_ins:
            return False
        return exceeds_size(event, limit_bytes, codecs.scalar_types)

    def deserialize(self, payload: bytes, *, event_type: str, event_version: int) -> DomainEvent:
        cls = self.registry.find(event_type, event_version)
        token = in_job_payload.set(issubclass(cls, Job))
        try:
            raw = _parse_object(payload, self.max_read_bytes)
            if event_version != cls.event_version:
                raw = self._upcast(raw, cls, event_version)
            event: DomainEvent = self.registry.codecs.hooks(cls).read(raw, cls)
        except (ConversionError, RecursionError) as error:
            failure = reportable(error)
        else:
            return event
        finally:
            in_job_payload.reset(token)
        raise EventDeserializationError(event_type, failure.path.removeprefix("."), failure.reason)

    def knows(self, event_type: str) -> bool:
        return self.registry.knows(event_type)

    def schema_of(self, event_class: type[DomainEvent]) -> dict[str, Any]:
        """Return the JSON Schema (draft-07) of an event's payload.

        ``required`` lists the fields without a default. Recursive types are in ``definitions``,
        and all others are described in place. Validators are not described.

        Raises:
            EventTypeError: It is not a named event class, or a field has an unsupported type.
        """
        codecs = self.registry.codecs
        EventTypeRegistry(event_class, codecs=codecs)  # validates a class that is not registered
        return document(codecs.hooks(event_class).describe)

    def _too_deep(self, event: DomainEvent) -> ConversionError | None:
        """Return the error of the field that is nested too deeply to be written."""
        for field in fields_of(type(event)):
            try:
                orjson.dumps(
                    [self.registry.codecs.hooks(field.type).write(vars(event)[field.name])]
                )
            except orjson.JSONEncodeError, RecursionError:
                return ConversionError(TOO_DEEP, field.name)
        return None

    def _upcast(self, raw: dict[str, Any], cls: type[DomainEvent], version: int) -> dict[str, Any]:
        try:
            steps = self.registry.upcasters(cls, version)
        except KeyError as error:
            raise ConversionError(f"missing upcaster from version {version}") from error
        for older, step in enumerate(steps, version):
            try:
                raw = step(raw)
            except MemoryError:
                raise
            except Exception as error:
                raise ConversionError(
                    f"upcaster from version {older} failed with {describe_failure(error)}"
                ) from error
            if not isinstance(raw, dict):
                raise ConversionError(
                    f"upcaster from version {older} must return a dict, got {type(raw).__name__}"
                )
        return raw


def _parse_object(payload: bytes, max_bytes: int | None) -> dict[str, Any]:
    if max_bytes is not None and len(payload) > max_bytes:
        raise ConversionError(
            f"expected at most {max_bytes} bytes, got {len(payload)}: increase max_read_bytes"
        )
    try:
        raw = orjson.loads(payload)
    except orjson.JSONDecodeError as error:
        if _OUT_OF_MEMORY.search(error.msg):
            raise MemoryError(f"not enough memory to parse {len(payload)} bytes of JSON") from None
        raise ConversionError(f"invalid JSON: {error}") from error
    if not isinstance(raw, dict):
        raise ConversionError(f"expected a JSON object, got {type(raw).__name__}")
    return raw
