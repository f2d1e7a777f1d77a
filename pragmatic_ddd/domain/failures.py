"""Describes an exception from the code that converts or validates an event, without its values.

Errors about events reach logs, dead letters and the console. The message of a validator, an
upcaster or a decoder can quote any field, so it is replaced by the place that raised it. For the
same reason, the caller must raise its own error outside the ``except`` block, without a cause.
"""

import json
import pathlib
import traceback
from types import FrameType

import attrs

from pragmatic_ddd.errors import EventDeserializationError, EventSerializationError

# Their messages quote no value of an event.
_SAFE_ERRORS = (
    EventDeserializationError,
    EventSerializationError,
    json.JSONDecodeError,
    UnicodeDecodeError,
)
_SAFE_MODULES = (
    "pragmatic_ddd.domain.events",
    "pragmatic_ddd.application.events.formats",
    "pragmatic_ddd.ports.foreign_message",
    "pragmatic_ddd_orjson.java_format",
)
_LIBRARIES = ("pragmatic_ddd", "attr.", "cattrs.", "pydantic.")


def describe_failure(error: Exception) -> str:
    """Return the class of an exception, and either its place or a message that is safe to show."""
    name = type(error).__name__
    frames = list(traceback.walk_tb(error.__traceback__))
    if isinstance(error, _SAFE_ERRORS) or (frames and _module_of(frames[-1][0]) in _SAFE_MODULES):
        return f"{name}: {error}"
    for frame, line in frames:
        file_name = frame.f_code.co_filename
        is_generated = file_name.startswith("<")
        if not (is_generated or _module_of(frame).startswith(_LIBRARIES)):
            return f"{name} at {pathlib.PurePath(file_name).name}:{line}"
    return name


def rejected_field(error: Exception) -> str:
    """Return the name of the field whose attrs validator has raised an exception, if any."""
    for frame, _ in traceback.walk_tb(error.__traceback__):
        # A validator takes the instance, the field and the value.
        arguments = frame.f_code.co_varnames[: frame.f_code.co_argcount]
        for argument in map(frame.f_locals.get, arguments):
            if isinstance(argument, attrs.Attribute):
                return argument.name
    return ""


def _module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))
