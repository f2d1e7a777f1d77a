"""Changes after which payloads still decode, but to other values than were written.

This is a heuristic. It misses a misspelled key with a fallback, a rename that is spread over two
locks, and a renumbered enum in a renamed field.
"""

import contextlib
import itertools
import json
import re
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from pragmatic_ddd_orjson.contracts.compatibility import alternatives_of, field_changes, tag_of
from pragmatic_ddd_orjson.contracts.lock_file import Revision
from pragmatic_ddd_orjson.contracts.samples import fill_gaps, samples_of
from pragmatic_ddd_orjson.event_types import Upcaster
from pragmatic_ddd_orjson.schemas import TAG, Schema

# Delivery restores these from the message, but not ``occurred_at``.
_RESTORED = {"aggregate_version", "event_id", "event_index", "operation_code"}
_PATH_STEP = re.compile(r"\[\w*\]|[^.\[]+")


class _Field(NamedTuple):
    """A field of one object in a payload. A declared field may be absent."""

    path: str
    owner: dict[str, Any]
    name: str
    is_declared: bool
    is_leaf: bool
    schema: Schema

    @property
    def value(self) -> object:
        return self.owner.get(self.name)


def renames(writer: Schema, reader: Schema) -> Iterator[str]:
    """Describe each object that both loses and gains fields."""
    for prefix, names, unread in field_changes(writer, reader).unwritten:
        if unread:
            yield _describe([prefix + name for name in names], [prefix + name for name in unread])


def losses(revision: Revision, reader: Schema, upcasters: Sequence[Upcaster]) -> Iterator[str]:
    """Describe the values that are probably lost when a readable revision is decoded."""
    if not upcasters:
        yield from renames(revision.schema, reader)
        return
    trial = _UpcasterTrial(revision, reader, upcasters)
    yield from trial.replaced_by_defaults()
    yield from trial.renumbered()


def absent_fields(payloads: Sequence[Any], reader: Schema) -> list[Schema]:
    """Return the schemas of the reader's fields that a payload does not have."""
    return [field.schema for field in _fields(payloads, reader) if field.name not in field.owner]


def upcast_samples(revision: Revision, upcasters: Sequence[Upcaster]) -> list[Any]:
    """Return a revision's examples and samples as the current class receives them."""
    payloads = []
    for sample in _copied([*revision.examples, *samples_of(revision.schema)]):
        with contextlib.suppress(Exception):  # an upcaster may accept only the examples
            payload = sample
            for upcaster in upcasters:
                payload = upcaster(payload)
            payloads.append(payload)
    return payloads


class _UpcasterTrial:
    """Finds out what upcasters do by running them on variations of a revision's samples."""

    def __init__(self, revision: Revision, reader: Schema, upcasters: Sequence[Upcaster]) -> None:
        self._writer, self._reader, self._upcasters = revision.schema, reader, upcasters
        self._samples = samples_of(revision.schema)
        if examples := revision.examples:
            pairs = itertools.product(examples, self._samples)
            self._samples = [*examples, *itertools.starmap(self._with_accepted_values, pairs)]
        self._results = self._upcast(self._samples)
        self._written = _fields(self._samples, self._writer)
        self._read = _fields(self._results, reader)
        self._nondeterministic_paths = self._differences(self._upcast(self._samples))
        undeclared = {field.name for field in self._read if not field.is_declared}
        has_typo = not undeclared <= {field.name for field in self._written}
        self._sets_only_declared_fields = bool(self._differences(self._samples)) and not has_typo

    def replaced_by_defaults(self) -> Iterator[str]:
        """Describe the dropped fields, and those that get no value while another has no effect."""
        unset = _unset(self._read) - _unset(self._written) - _RESTORED
        present = {field.path for field in self._read if field.name in field.owner}
        dropped = (unset - present) & {field.path for field in self._written if field.is_declared}
        if dropped:
            yield f"the upcaster drops {', '.join(sorted(dropped))}, so defaults replace the values"
        leaves = {field.path for field in self._written if field.is_declared and field.is_leaf}
        leaves -= {field.path for field in self._written if not field.is_leaf}
        kept = {field.path for field in self._read if field.is_declared and field.value is not None}
        sources = leaves - kept - dropped - _unset(self._written) - _RESTORED
        yield from self._missed_renames(sorted(sources), sorted(unset - dropped))

    def renumbered(self) -> Iterator[str]:
        """Describe each enum in which a member keeps its former number."""
        for path, moved in field_changes(self._writer, self._reader).renumbered.items():
            pairs = [
                (str(old), str(new))  # a key is a string
                for sample, result in zip(self._samples, self._results, strict=True)
                for old, new in zip(
                    _values_at(path, [sample]), _values_at(path, [result]), strict=False
                )
            ]
            kept = [old for old, new in pairs if old == new]
            suspects = moved if len(kept) == len(pairs) else kept
            yield from [moved[suspect] for suspect in suspects if suspect in moved][:1]

    def _with_accepted_values(
        self, example: dict[str, Any], sample: dict[str, Any]
    ) -> dict[str, Any]:
        """Give an example those of its missing values that the upcasters accept."""
        for name, value in sample.items():
            candidate = example | {name: fill_gaps(example.get(name), value)}
            with contextlib.suppress(Exception):  # this field needs a realistic value
                self._upcast([candidate])
                example = candidate
        return example

    def _missed_renames(self, sources: Sequence[str], unset: Sequence[str]) -> Iterator[str]:
        """Pair unset fields with unused sources that have the same object or the same name."""
        objects = _parents(self._written) & _parents(self._read)

        def object_of(path: str) -> str:
            return max(filter(path.startswith, objects), key=len, default="")

        name_of = {field.path: field.name for field in self._written + self._read}
        for parent in sorted(set(map(object_of, unset))):
            targets = [path for path in unset if object_of(path) == parent]
            names = {name_of[path] for path in targets}
            related = [
                path for path in sources if object_of(path) == parent or name_of[path] in names
            ]
            if lost := [path for path in related if not self._is_used(path)]:
                yield _describe(targets, lost)

    def _is_used(self, path: str) -> bool:
        """Return whether removing or altering a field changes what the class reads."""
        for vary in (_remove, _alter):
            samples = _copied(self._samples)
            for field in _fields(samples, self._writer):
                if field.path == path and field.value is not None:
                    vary(field)
            try:
                results = self._upcast(samples)
            except Exception:  # noqa: BLE001  # an upcaster reads the field, but may discard it
                if self._sets_only_declared_fields:
                    return True
            else:
                if self._differences(results) - self._nondeterministic_paths:
                    return True
        return False

    def _differences(self, payloads: Sequence[Any]) -> set[str]:
        """Return the declared fields in which payloads differ from the upcast samples."""
        ours, theirs = _leaf_values(self._read), _leaf_values(_fields(payloads, self._reader))
        return {path for path in ours | theirs if ours.get(path) != theirs.get(path)}

    def _upcast(self, samples: Sequence[Any]) -> list[Any]:
        payloads = _copied(samples)  # an upcaster may modify them
        for upcaster in self._upcasters:
            payloads = list(map(upcaster, payloads))
        return payloads


def _describe(unset: Sequence[str], lost: Sequence[str]) -> str:
    targets, sources = " or ".join(unset), " or ".join(lost)
    return f"field {targets}: gets no value, and the value of {sources} is lost"


def _copied(samples: Sequence[Any]) -> list[Any]:
    return list(json.loads(json.dumps(samples)))  # deepcopy would keep shared values shared


def _remove(field: _Field) -> None:
    del field.owner[field.name]


def _alter(field: _Field) -> None:
    """Replace a value with another of the same JSON type."""
    match value := field.value:
        case bool():
            field.owner[field.name] = not value
        case int() | float():
            field.owner[field.name] = value + 1
        case str():
            field.owner[field.name] = f"{'3' if value.startswith('2') else '2'}{value[1:]}"
        case list() | dict():
            value.clear()


def _fields(payloads: Sequence[Any], schema: Schema) -> list[_Field]:
    """Return the fields at any depth, with paths like ``lines[].sku`` or ``payment(Card).id``."""
    return [field for payload in payloads for field in _fields_in(payload, schema, schema, "")]


def _fields_in(value: object, schema: Schema, root: Schema, path: str) -> Iterator[_Field]:
    for variant in alternatives_of(schema, root):
        if isinstance(value, list | tuple) and (items := variant.get("items")):
            schemas = items if isinstance(items, list) else [items] * len(value)
            for item, of_item in zip(value, schemas, strict=False):
                yield from _fields_in(item, of_item, root, f"{path}[]")
        elif isinstance(value, dict) and "propertyNames" in variant:
            for item in value.values():
                yield from _fields_in(item, variant["additionalProperties"], root, f"{path}[]")
        elif (
            isinstance(value, dict)
            and "properties" in variant
            and tag_of(variant) in (None, value.get(TAG))
        ):
            declared = variant["properties"]
            parent = f"{path}({tag})" if (tag := tag_of(variant)) else path
            for name in (declared | value).keys() - {TAG}:
                own = f"{parent}.{name}".removeprefix(".")
                field = declared.get(name, {})
                nested = list(_fields_in(value.get(name), field, root, own))
                yield _Field(
                    own, value, name, is_declared=name in declared, is_leaf=not nested, schema=field
                )
                yield from nested


def _parents(fields: Sequence[_Field]) -> set[str]:
    return {field.path.removesuffix(field.name) for field in fields if field.is_declared}


def _unset(fields: Sequence[_Field]) -> set[str]:
    """Return the declared fields that are absent or null in every payload."""
    declared = {field.path for field in fields if field.is_declared}
    return declared - {field.path for field in fields if field.value is not None}


def _leaf_values(fields: Sequence[_Field]) -> dict[str, list[Any]]:
    values: dict[str, list[Any]] = {}
    for field in fields:
        if field.is_declared and field.is_leaf:
            values.setdefault(field.path, []).append(field.value)
    return values


def _values_at(path: str, payloads: Sequence[Any]) -> list[Any]:
    """Return all values at a path such as ``lines[].sku``."""
    values = list(payloads)
    for step in _PATH_STEP.findall(path):
        values = [child for value in values for child in _children(value, step)]
    return values


def _children(value: object, step: str) -> list[Any]:
    if isinstance(value, list | tuple):
        return [child for index, child in enumerate(value) if step in ("[]", f"[{index}]")]
    if not isinstance(value, dict):
        return []
    if step == "[key]":
        return list(value)
    return [child for key, child in value.items() if step in ("[]", key)]
