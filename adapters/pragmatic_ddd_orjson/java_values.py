"""Translates between the serializer's JSON and fastjson2's, guided by annotations.

Only spellings change here. Anything unexpected is passed on, so that the serializer's strict hooks
reject it with the field's path.
"""

import base64
import datetime as dt
import difflib
import enum
import functools
import re
import types
import typing
import zoneinfo
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from typing import Any

import attrs
import orjson

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd.domain.model import is_pydantic_model
from pragmatic_ddd.ports.foreign_message import parse_json
from pragmatic_ddd_orjson.classes import fields_of, has_fields
from pragmatic_ddd_orjson.containers import CONTAINERS, Key, concrete_origin
from pragmatic_ddd_orjson.converter import ValueCodecs
from pragmatic_ddd_orjson.hooks import (
    ANY_KEY,
    Annotation,
    ConversionError,
    origin_of,
    unexpected,
    unwrap,
)
from pragmatic_ddd_orjson.members import Member, is_typed_dict, members_of

Json = Any
_Convert = Callable[[Json, Annotation], Json]

_UNIONS = (typing.Union, types.UnionType)
_EPOCH = dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
_STRING_OR_BARE_KEY = re.compile(r'"(?:[^"\\]++|\\.)*+"?|(?<=[{,])([-+.\w]++)(?=:)', re.DOTALL)
_DURATION = re.compile(r"PT(?=.)(?:(-?\d+)H)?(?:(-?\d+)M)?(?:(-?\d+(?:\.\d+)?)S)?")
_FRACTION = re.compile(r"\.\d{6}")
_WORD_START = re.compile(r"_+(.)")
_MIN_SIMILARITY = 0.85  # about one wrong letter in seven
_MAX_COMPARED_LENGTH = 100  # bounds the cache, whose keys come from messages


def parse_fastjson(text: str) -> Json:
    """Parse JSON in which the keys of a ``Map<Integer, ...>`` have no quotes."""
    quoted = _STRING_OR_BARE_KEY.sub(lambda match: f'"{match[1]}"' if match[1] else match[0], text)
    return parse_json(quoted)


@attrs.frozen
class JavaValues:
    """Converts parsed JSON in both directions. The methods raise ``ConversionError``.

    Attributes:
        codecs: The serializer's converter.
        timezone: The zone of Java's times that have no offset.
        names: The Java names of the fields whose name is not simply in camel case.
        misuse: Logs a similar member once for each field.
    """

    codecs: ValueCodecs
    timezone: dt.tzinfo | None
    names: Mapping[str, str]
    misuse: MisuseLog

    def name_of(self, field: str) -> str:
        """Return the Java name of a field."""
        return self.names.get(field) or _WORD_START.sub(
            lambda match: match[1].upper(), field.strip("_")
        )

    def problems(self, annotation: Annotation) -> Iterator[str]:
        """Describe what Java's format cannot represent in a type, at any depth."""
        for kind in self._types_in([annotation]):
            if origin_of(kind) in _UNIONS:
                yield f"{kind} needs a type tag, which Java's format does not have"
            if isinstance(kind, enum.Enum):
                yield f"Literal[{kind!r}] is not supported: annotate the field with the enum"
            names = [self.name_of(member.name) for member in self.members(kind)]
            for name in sorted({java_name for java_name in names if names.count(java_name) > 1}):
                yield f"two fields of {origin_of(kind).__name__} have the Java name {name!r}"

    def unused_names(self, annotations: Iterable[Annotation]) -> list[str]:
        """Return the keys of ``names`` that match no field in these types."""
        fields = {
            member.name for kind in self._types_in(annotations) for member in self.members(kind)
        }
        return [name for name in self.names if name not in fields]

    def members(self, annotation: Annotation) -> Sequence[Member]:
        """Return the fields of a type that is written as an object."""
        return () if annotation in self.codecs.scalar_types else _members(annotation)

    def read(self, raw: Json, annotation: Annotation) -> Json:
        """Return the serializer's spelling of a Java value."""
        kind = _required(annotation)
        if raw is None:
            return None
        if type(raw) is dict and (members := self.members(kind)):
            return self.read_members(raw, members)
        if _is_enum(owner := kind.annotation if isinstance(kind, Key) else kind):
            member = owner.__members__.get(raw) if type(raw) is str else None
            return raw if member is None else self.codecs.hooks(kind).write(member)
        try:
            return self._read_scalar(raw, kind)
        except ArithmeticError, KeyError, OSError, TypeError, ValueError:
            raise unexpected(raw, getattr(kind, "__name__", "another value")) from None

    def read_members(
        self, raw: dict[str, Json], members: Sequence[Member], reserved: Iterable[str] = ()
    ) -> dict[str, Json]:
        """Read fields from an object, whose ``reserved`` members are read elsewhere.

        Java omits a field that is null.
        """
        sources = self._sources(raw, members, reserved)
        values = {}
        for member in members:
            value = raw.get(sources[member.name])
            if value is not None or _is_nullable(member.type):
                values[member.name] = _at(f".{member.name}", self.read, value, member.type)
        return values

    def write(self, raw: Json, annotation: Annotation) -> Json:
        """Return Java's spelling of a value that the serializer has written."""
        kind = _required(annotation)
        if raw is None:
            return None
        if members := self.members(kind):
            return self.write_members(raw, members)
        if _is_enum(kind.annotation if isinstance(kind, Key) else kind):
            return self.codecs.hooks(kind).read(raw, kind).name
        return self._write_scalar(raw, kind)

    def write_members(self, raw: dict[str, Json], members: Sequence[Member]) -> dict[str, Json]:
        """Write the fields that are not ``None``."""
        return {
            self.name_of(member.name): _at(
                f".{member.name}", self.write, raw[member.name], member.type
            )
            for member in members
            if raw.get(member.name) is not None
        }

    def _sources(
        self, raw: dict[str, Json], members: Sequence[Member], reserved: Iterable[str]
    ) -> dict[str, str]:
        """Return the name under which to look up each field in an object."""
        sources = {member.name: self.name_of(member.name) for member in members}
        missing = [field for field, name in sources.items() if name not in raw]
        if not missing:
            return sources
        taken = set(sources.values())
        spare = [name for name in raw if name not in taken]
        by_lower_case = {name.lower(): name for name in spare}  # imageURL
        by_folded = {_folded(name): name for name in spare}  # image_url
        for field in missing:
            name = sources[field]
            fallback = name if field in self.names else by_folded.get(_folded(name), name)
            sources[field] = by_lower_case.get(name.lower(), fallback)
        known = set(map(_folded, (*sources.values(), *reserved)))
        ignored = {folded: name for folded, name in by_folded.items() if folded not in known}
        for field in missing:
            if not (sources[field] in raw or field in self.names):
                self._log_similar(field, ignored)
        return sources

    def _log_similar(self, field: str, ignored: Mapping[str, str]) -> None:
        """Log an ignored member that may be the field. That is uncertain, so it is not read."""
        if self.misuse.has_logged("java-member-name", field):
            return
        expected = _folded(field)
        for folded, name in ignored.items():
            if len(name) <= _MAX_COMPARED_LENGTH and _is_similar(expected, folded):
                self.misuse.once("java-member-name", field).warn(
                    "field %s gets no value from a Java message, whose similar member %r is "
                    "ignored: pass names=%r to the format to read it, or names=%r to ignore it",
                    *(field, name, {field: name}, {field: self.name_of(field)}),
                )
                return

    def _types_in(self, annotations: Iterable[Annotation]) -> list[Annotation]:
        found = list(annotations)
        for kind in found:
            parts = [member.type for member in self.members(kind)] or typing.get_args(kind)
            found.extend(part for part in map(_required, parts) if part not in found)
        return found

    def _read_scalar(self, raw: Json, kind: Annotation) -> Json:
        if kind is Decimal and type(raw) in (int, Decimal):
            return str(raw)
        if kind is dt.datetime:
            return self._read_time(raw).isoformat()
        if kind is dt.timedelta and (match := _DURATION.fullmatch(raw)):
            hours, minutes, seconds = map(Decimal, match.groups("0"))
            total = hours * 3600 + minutes * 60 + seconds
            return f"{'-' if total < 0 else ''}PT{abs(total):.6f}S"
        if kind is bytes and type(raw) is list:
            unsigned = bytes(byte + 256 if byte < 0 else byte for byte in raw)
            return base64.b64encode(unsigned).decode()
        return float(raw) if type(raw) is Decimal else _items(raw, kind, self.read)

    def _write_scalar(self, raw: Json, kind: Annotation) -> Json:
        if kind in (int, float, Decimal) and type(raw) is str:
            return orjson.Fragment(raw)
        if kind is dt.datetime:
            try:
                moment = dt.datetime.fromisoformat(raw).astimezone(dt.UTC)
            except OverflowError:
                raise unexpected(raw, "a time within the years 1 to 9999") from None
            # With an offset or without the fraction, a LocalDateTime fails or is shifted.
            return moment.isoformat(timespec="microseconds").replace("+00:00", "Z")
        if kind is dt.time:
            return _FRACTION.sub(r"\g<0>000", raw)  # a LocalTime rejects six digits
        if kind is bytes:
            return memoryview(base64.b64decode(raw)).cast("b").tolist()
        return _items(raw, kind, self.write)

    def _read_time(self, raw: Json) -> dt.datetime:
        if type(raw) is int:
            return _EPOCH + dt.timedelta(milliseconds=raw)
        text, _, name = str(raw).removesuffix("]").partition("[")  # a ZonedDateTime has a name
        moment = dt.datetime.fromisoformat(text)
        zone = moment.tzinfo or (zoneinfo.ZoneInfo(name) if name else self.timezone)
        if zone is None:
            raise ConversionError("has no UTC offset: pass the JVM's zone as timezone=")
        return moment.replace(tzinfo=zone)


def _folded(name: str) -> str:
    return name.lower().replace("_", "").replace("-", "")


@functools.lru_cache(maxsize=16384)
def _is_similar(field: str, member: str) -> bool:
    if field.removeprefix("is") == member.removeprefix("is"):  # isPaid() is the property "paid"
        return True
    return bool(difflib.get_close_matches(field, [member], cutoff=_MIN_SIMILARITY))


def _items(raw: Json, kind: Annotation, convert: _Convert) -> Json:
    """Convert the contents of an array or a map, and return any other value unchanged."""
    owner = concrete_origin(kind)
    arguments = typing.get_args(kind) if owner in CONTAINERS else ()
    if type(raw) is list:
        is_fixed = owner is tuple and Ellipsis not in arguments and len(arguments) == len(raw)
        kinds = arguments if is_fixed else [arguments[0] if arguments else Any] * len(raw)
        return [
            _at(f"[{index}]", convert, raw_item, kinds[index]) for index, raw_item in enumerate(raw)
        ]
    if isinstance(raw, dict):
        key, item = arguments if owner is dict and arguments else (str, Any)
        key = Key(unwrap(key))
        return {
            convert(name, key): _at(ANY_KEY, convert, raw_item, item)
            for name, raw_item in raw.items()
        }
    return raw


def _at(segment: str, convert: _Convert, raw: Json, annotation: Annotation) -> Json:
    try:
        return convert(raw, annotation)
    except ConversionError as error:
        error.at(segment)
        raise


@functools.lru_cache(maxsize=1024)
def _members(annotation: Annotation) -> Sequence[Member]:
    owner = origin_of(annotation)
    if is_pydantic_model(owner) or is_typed_dict(owner):
        return members_of(annotation)
    fields = fields_of(annotation) if has_fields(owner) and not _is_enum(owner) else ()
    return [Member(field.name, field.type, field.default is attrs.NOTHING) for field in fields]


def _required(annotation: Annotation) -> Annotation:
    """Return ``X`` for ``X | None``."""
    kind = unwrap(annotation)
    others = [argument for argument in typing.get_args(kind) if argument is not type(None)]
    return unwrap(others[0]) if origin_of(kind) in _UNIONS and len(others) == 1 else kind


def _is_nullable(annotation: Annotation) -> bool:
    kind = unwrap(annotation)
    return kind in (Any, object) or _required(kind) is not kind


def _is_enum(kind: Annotation) -> bool:
    return isinstance(kind, enum.EnumType) and not issubclass(kind, enum.Flag)
