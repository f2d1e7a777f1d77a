"""Changes after which payloads still decode, but a default silently replaces their values."""

import json
from collections.abc import Collection, Iterator, Sequence

from pragmatic_ddd_orjson.contracts.compatibility import unwritten
from pragmatic_ddd_orjson.contracts.lock_file import Revision
from pragmatic_ddd_orjson.contracts.samples import samples_of
from pragmatic_ddd_orjson.event_types import Upcaster
from pragmatic_ddd_orjson.schemas import Schema

# Delivery restores these from the message, but not ``occurred_at``.
_RESTORED = {"aggregate_version", "event_id", "event_index", "operation_code"}


def renames(writer: Schema, reader: Schema, upcast: Collection[str] = ()) -> Iterator[str]:
    """Describe each object that both loses and gains fields, other than those in ``upcast``."""
    for prefix, names, unread in unwritten(writer, reader):
        unset = [prefix + one for one in names if one not in upcast]
        if unset and len(names) - len(unset) < len(unread):
            lost = " or ".join(prefix + one for one in unread)
            yield f"field {' or '.join(unset)}: gets its default, and the value of {lost} is lost"


def losses(revision: Revision, reader: Schema, upcasters: Sequence[Upcaster]) -> Iterator[str]:
    """Describe the values that are probably lost when a readable revision is decoded."""
    samples = revision.examples or (samples_of(revision.schema) if upcasters else [])
    payloads = [json.loads(json.dumps(one)) for one in samples]  # an upcaster may modify them
    for upcaster in upcasters:
        payloads = list(map(upcaster, payloads))
    absent = set().union(*samples).difference(_RESTORED, *payloads)
    if dropped := absent.intersection(reader["properties"]):
        yield f"the upcaster drops {', '.join(sorted(dropped))}, so defaults replace the values"
    yield from renames(revision.schema, reader, set(_keys(payloads)) if upcasters else ())


def _keys(value: object) -> Iterator[str]:
    if isinstance(value, dict):
        yield from value
        yield from _keys(list(value.values()))
    elif isinstance(value, list):
        for one in value:
            yield from _keys(one)
