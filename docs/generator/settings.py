"""Describes the settings of a config class, from its fields and its docstring."""

import bisect
import datetime as dt
import enum
import pkgutil
from typing import Any, get_origin

import attrs

from docs.generator import docstrings
from docs.generator.markdown import code_list, table
from pragmatic_ddd.application.configuration import MappingConfigurationSource
from pragmatic_ddd.application.configuration.setting_types import DURATION_OR_OFF, without_none
from pragmatic_ddd_app.wiring.arguments import settings_source

type _Field = attrs.Attribute[Any]  # the fields have various types

_APPLICATION_DEFAULTS = settings_source(MappingConfigurationSource({}))
# A description with these words explains a default that the field's own value does not show.
_COMPUTED_DEFAULT = "If it is not set,"
_UNITS = {
    "d": dt.timedelta(days=1),
    "h": dt.timedelta(hours=1),
    "min": dt.timedelta(minutes=1),
    "s": dt.timedelta(seconds=1),
    "ms": dt.timedelta(milliseconds=1),
}
_UNBOUNDED = 2**60


def section(prefix: str, path: str) -> str:
    """Return the introduction and the table for the config class at ``module:name``."""
    config = pkgutil.resolve_name(path)
    fields = attrs.fields_dict(config)
    descriptions = docstrings.attributes(config)
    if mismatched := fields.keys() ^ descriptions.keys():
        raise ValueError(f"the fields and the docstring of {path} differ in {sorted(mismatched)}")
    rows = []
    for name, description in descriptions.items():
        key = f"{prefix}.{name.replace('_', '-')}"
        default = "automatic" if _COMPUTED_DEFAULT in description else _default(key, fields[name])
        rows.append((f"`{key}`", default, _allowed(fields[name]), description))
    _summary, *remarks = docstrings.description(config)
    introduction = " ".join([f"These settings are the fields of `{config.__name__}`.", *remarks])
    return f"{introduction}\n\n{table(('Key', 'Default', 'Allowed', 'Description'), rows)}"


def _default(key: str, field: _Field) -> str:
    if (overridden := _APPLICATION_DEFAULTS.get(key)) is not None:
        return _literal(overridden)
    if field.default is attrs.NOTHING:
        return "required"
    if field.default in (None, "", (), frozenset()):
        return "none"
    return _literal(field.default)


def _allowed(field: _Field) -> str:
    kind = without_none(field.type)
    if kind in (int, float):
        return _range(field, step=1, valid_steps=int(1 if field.default is None else field.default))
    if kind in (dt.timedelta, DURATION_OR_OFF):
        step = dt.timedelta.resolution
        durations = _range(field, step=step, valid_steps=(field.default or _UNITS["s"]) // step)
        return durations if kind is dt.timedelta else f"{durations}, or `off`"
    if isinstance(kind, type) and issubclass(kind, enum.Enum):
        return code_list(member.value for member in kind)
    if kind is bool:
        return "boolean"
    return "list" if get_origin(kind) in (tuple, frozenset) else "string"


def _range(field: _Field, *, step: int | dt.timedelta, valid_steps: int) -> str:
    """Search for the bounds on both sides of a valid value, because validators hide them."""

    def accepts(steps: int) -> bool:
        try:
            if field.validator is not None:
                field.validator(None, field, steps * step)
        except ValueError:
            return False
        return True

    if not accepts(valid_steps):
        raise ValueError(f"cannot find the range of {field.name}: it rejects {valid_steps * step}")
    candidates = range(_UNBOUNDED)
    first = bisect.bisect(candidates, 0, hi=valid_steps, key=accepts)
    end = bisect.bisect(candidates, 0, lo=valid_steps, key=lambda steps: not accepts(steps))
    is_any_positive = first * step == dt.timedelta.resolution
    lowest = ">0" if is_any_positive else _literal(first * step)
    if end == _UNBOUNDED:
        return lowest if is_any_positive else f"≥{lowest}"
    highest = _literal((end - 1) * step)
    return lowest if lowest == highest else f"{lowest} to {highest}"


def _literal(value: object) -> str:
    """Return a value as a user would set it."""
    if isinstance(value, dt.timedelta):
        unit = next(name for name, length in _UNITS.items() if not value % length) if value else "s"
        return f"`{value // _UNITS[unit]}{unit}`"
    if isinstance(value, bool):
        return f"`{str(value).lower()}`"
    return f"`{value.value if isinstance(value, enum.Enum) else value}`"
