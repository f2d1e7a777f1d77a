"""Binds settings to a config class, and reports invalid and unknown settings."""

import contextlib
import datetime as dt
import difflib
import functools
import re
from collections.abc import Collection, Iterator, Mapping
from typing import Any, cast, get_type_hints

import attrs

from pragmatic_ddd._misuse import MisuseLog
from pragmatic_ddd._plain_text import short_repr
from pragmatic_ddd.application.configuration._warnings import scope_of
from pragmatic_ddd.application.configuration.setting_types import (
    Parser,
    may_mean_months,
    parser_for,
    without_none,
)
from pragmatic_ddd.application.configuration.sources import (
    keys_of,
    origin_of,
    variable_of,
)
from pragmatic_ddd.application.configuration.spelling import (
    ANY,
    SIMILAR,
    NameMatcher,
    unknown_variables,
)
from pragmatic_ddd.application.configuration.starter_settings import starter_problems
from pragmatic_ddd.application.inputs.arguments import (
    RedactedValueError,
    check_port,
    may_hold_credentials,
)
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.configuration import IConfigurationSource

_misuse = MisuseLog(__name__)
_UNKNOWN_KEY = "unknown setting %s is ignored; the nearest valid key is %s"
_Field = tuple["attrs.Attribute[Any]", object]

_UNSET = object()
# In the metadata of a built-in field: an empty value leaves it unset, although it has a default.
MAY_BE_EMPTY = "may_be_empty"

# Every unknown name under a built-in prefix is reported, except that the broker prefixes are shared
# with other software in the environment (KAFKA_HEAP_OPTS). There, and under an application's own
# prefixes, which several config classes may share, only near misses are.
_RESERVED = ("OUTBOX", "OUTBOX_EAGER", "EVENT_LOCAL")
_BUILT_IN = (*_RESERVED, "KAFKA", "RABBITMQ", "REDIS", "ROCKETMQ", "ROCKETMQ_GRPC")
_CACHED_CONFIGS = 128  # each start of an application binds about 15


def bind[ConfigT: attrs.AttrsInstance](
    config_type: type[ConfigT], source: IConfigurationSource, *, prefix: str
) -> ConfigT:
    """Create a config object from settings. Fields without a setting keep their defaults.

    Use it for a service's own settings::

        @attrs.frozen(kw_only=True)
        class Settings:
            database_url: str = attrs.field(default="sqlite:///shop.db", repr=False)
            page_size: int = 20

        # Reads SHOP_DATABASE_URL and SHOP_PAGE_SIZE.
        settings = bind(Settings, EnvironmentConfigurationSource(), prefix="shop")

    A field whose type is another config class is read from nested keys: ``shop.mail.host`` sets
    ``host`` in the ``mail`` field. An optional nested config stays ``None`` unless one of its
    keys is set.

    Args:
        config_type: A frozen attrs class. ``poll_interval`` is read from ``prefix.poll-interval``.
        source: The source of the settings.
        prefix: The common prefix of the keys, without the trailing dot.

    Raises:
        ConfigurationError: Settings are invalid. The error lists all of them, each with its value,
            its origin and the violated rule. For a field with ``repr=False``, it omits the value
            and the validator's message, which might contain the value. It does the same for a
            value that seems to contain credentials.
        TypeError: A field has an unsupported type, two fields map to the same environment
            variable, or the source has no ``get`` method.

    Notes:
        If the source has a ``keys`` method, an unknown key directly under the prefix is an error.
        So is a key that differs from one of the library's ``outbox`` or ``durable`` settings only
        in its letter case, its separators or a typo in that first word. Other likely misspellings,
        including environment variables, are logged as warnings.

        An empty value leaves a field that defaults to ``None`` unset, unless it is a valid value.
    """
    check_port("source", source, IConfigurationSource)
    keys = _keys(config_type, prefix)
    binder = _Binder(source)
    config = binder.config(config_type, prefix, None)
    if _is_built_in(config_type) and _normalized(prefix) in (*_RESERVED, "DURABLE"):
        binder.reject_respelled(keys)
    warn_of_unknown_keys(source, prefix, keys, reported=binder.unknown)
    if binder.problems:
        raise ConfigurationError(binder.problems)
    return cast(ConfigT, config)  # None only if there were problems


@attrs.define
class _Binder:
    """Reads a config class and its nested configs, collecting all problems."""

    source: IConfigurationSource
    problems: list[str] = attrs.field(factory=list, init=False)
    unknown: set[str] = attrs.field(factory=set, init=False)

    def config(
        self, kind: type[attrs.AttrsInstance], prefix: str, default: object
    ) -> object | None:
        """Build a config, starting from ``default`` if given. Return ``None`` if it is invalid."""
        fields = _fields(kind, prefix)
        self.problems.extend(self._unknown_keys(prefix, fields))
        before = len(self.problems)
        values: dict[str, object] = {}
        for key, (field, field_type) in fields.items():
            value = self._value(key, field, field_type, _default(field, default), owner=kind)
            if value is not _UNSET:
                values[_init_name(field)] = value
        if len(self.problems) > before:
            return None
        try:
            if default is None:
                return kind(**values)
            return _evolve(default, values)
        except (TypeError, ValueError) as error:
            self.problems.append(f"{prefix}{_redacted_reason(error, fields, values)}")
            return None

    def reject_respelled(self, valid: Collection[str]) -> None:
        """Report ``outbox_batch_size`` or ``outbx.mode``, unless their source has the valid key."""
        by_normalized_name = {_normalized(key): key for key in valid}
        for key in map(str, keys_of(self.source)):
            meant = by_normalized_name.get(_normalized(key)) or _with_corrected_section(key, valid)
            if meant is None or key in self.unknown or self._is_given_with(meant, key):
                continue
            self.unknown.add(key)
            self.problems.append(f"{key}{self._origin(key)}: unknown setting; write {meant}")

    def _value(
        self, key: str, field: "attrs.Attribute[Any]", kind: object, default: object, *, owner: type
    ) -> object:
        nested = _config_type(kind)
        if nested is not None:
            is_wanted = default is not None or self._is_any_set(nested, key)
            base = None if default is attrs.NOTHING else default
            return self.config(nested, key, base) if is_wanted else _UNSET
        parse = _parser(kind, key)
        setting = self.source.get(key)
        if setting is None:
            if default is attrs.NOTHING:
                self.problems.append(f"{key} must be set")
            return _UNSET
        if isinstance(setting, str) and _is_built_in(owner):
            setting = setting.rstrip("\r\n")  # as left by echo, or by a file that holds a secret
            if not setting and (default is None or MAY_BE_EMPTY in field.metadata):
                return _UNSET
        return self._parsed(key, field, parse, setting, default)

    def _parsed(
        self,
        key: str,
        field: "attrs.Attribute[Any]",
        parse: Parser,
        setting: object,
        default: object,
    ) -> object:
        is_secret, value = _is_secret(field, setting), _UNSET
        try:
            value = parse(setting)
            _validate(field, value)
        except ValueError as error:
            if setting == "" and default is None:
                return _UNSET
            shown = "" if is_secret else f" = {short_repr(setting)}"
            detail = f": {_reason(error)}"
            if is_secret:
                detail = _secret_detail(field, error, is_parsed=value is not _UNSET)
            if setting == "":
                remedy = "" if default is attrs.NOTHING else "; remove it to use the default"
                detail += f" (the value is empty{remedy})"
            self.problems.append(f"{key}{shown}{self._origin(key)}{detail}")
            return _UNSET
        if isinstance(value, dt.timedelta) and may_mean_months(str(setting)):
            self.problems.append(
                f"{key}{self._origin(key)}: the unit M could mean minutes or months; write min, "
                "or days such as 30d"
            )
            return _UNSET
        return value

    def _is_any_set(self, kind: type[attrs.AttrsInstance], prefix: str) -> bool:
        """Return whether any key, known or unknown, is set under an optional config."""
        for key, (_, field_type) in _fields(kind, prefix).items():
            nested = _config_type(field_type)
            is_set = self.source.get(key) is not None
            if is_set or (nested is not None and self._is_any_set(nested, key)):
                return True
        return any(str(key).startswith(f"{prefix}.") for key in keys_of(self.source))

    def _unknown_keys(self, prefix: str, fields: Mapping[str, _Field]) -> Iterator[str]:
        """Report unknown keys directly under the prefix. Deeper keys belong to other configs."""
        settings = [key for key, (_, kind) in fields.items() if _config_type(kind) is None]
        for key in map(str, keys_of(self.source)):
            start = key.rpartition(".")[0]
            if start in settings:
                self.unknown.add(key)
                yield f"{key}{self._origin(key)}: unknown setting; {start} is a value, not a table"
            elif start == prefix and key not in settings:
                self.unknown.add(key)
                hint = _hint(key, prefix, fields)
                yield f"{key}{self._origin(key)}: unknown setting; {hint}"

    def _is_given_with(self, key: str, other: str) -> bool:
        """Return whether ignoring ``other`` loses nothing, or it stands beside the valid key."""
        value = self.source.get(key)
        if self.source.get(other) in (None, value):
            return True
        return value is not None and self._origin(key) == self._origin(other)

    def _origin(self, key: str) -> str:
        return origin_of(self.source, key)


@functools.lru_cache(maxsize=_CACHED_CONFIGS)
def _fields(kind: type[attrs.AttrsInstance], prefix: str) -> Mapping[str, _Field]:
    """Return the fields that a constructor takes, with their types, by key."""
    types = get_type_hints(kind)
    return {
        f"{prefix}.{_init_name(field).replace('_', '-')}": (field, types[field.name])
        for field in attrs.fields(kind)
        if field.init
    }


@functools.lru_cache(maxsize=_CACHED_CONFIGS)
def _keys(kind: type[attrs.AttrsInstance], prefix: str) -> tuple[str, ...]:
    """Return the keys of all settings, including those of nested configs.

    Raises:
        TypeError: Two keys are the same variable, as ``mail_host`` and ``mail.host`` are. That is
            rejected even if the source is a file.
    """
    by_variable: dict[str, str] = {}
    for own_key, (_, field_type) in _fields(kind, prefix).items():
        nested = _config_type(field_type)
        for key in [own_key] if nested is None else _keys(nested, own_key):
            other = by_variable.setdefault(variable_of(key), key)
            if other != key:
                raise TypeError(
                    f"{other} and {key} would both be the environment variable "
                    f"{variable_of(key)}: rename one of the fields"
                )
    return tuple(by_variable.values())


def _init_name(field: "attrs.Attribute[Any]") -> str:
    return field.alias or field.name


def _default(field: "attrs.Attribute[Any]", base: object) -> object:
    """Return the field's value in ``base`` if there is one, otherwise its declared default."""
    if base is not None:
        return getattr(base, field.name)
    factory = getattr(field.default, "factory", None)
    if factory is None:
        return field.default
    return None if getattr(field.default, "takes_self", False) else factory()


def _evolve(config: object, values: Mapping[str, object]) -> object:
    changed: object = attrs.evolve(config, **values)  # type: ignore[misc]  # it is an attrs class
    return changed


def _config_type(kind: object) -> type[attrs.AttrsInstance] | None:
    inner = without_none(kind)
    return inner if isinstance(inner, type) and attrs.has(inner) else None


def _validate(field: "attrs.Attribute[Any]", value: object) -> None:
    if field.validator is not None:
        # A validator that reads other fields cannot run yet. The constructor runs it later.
        with contextlib.suppress(AttributeError):
            field.validator(None, field, value)


def _is_built_in(kind: type) -> bool:
    """Return whether a config class is the library's. An application's strings stay unchanged."""
    return kind.__module__.startswith(("pragmatic_ddd.", "pragmatic_ddd_"))


def _is_secret(field: "attrs.Attribute[Any]", setting: object) -> bool:
    text = str(setting)
    # An @ alone, as in an e-mail address, does not follow a password.
    return field.repr is not True or may_hold_credentials(
        text if ":" in text else text.replace("@", "")
    )


def _secret_detail(field: "attrs.Attribute[Any]", error: ValueError, *, is_parsed: bool) -> str:
    """Explain why a secret is invalid. An ordinary validator's message may contain it."""
    if not is_parsed:
        return f": {_reason_without_value(error)}"
    if isinstance(error, RedactedValueError):
        return f": {_reason(error)}"
    why = ", because it seems to contain credentials" if field.repr is True else ""
    return f" is invalid (value hidden{why})"


def _redacted_reason(
    error: Exception, fields: Mapping[str, _Field], values: Mapping[str, object]
) -> str:
    reason = _reason(error)
    if isinstance(error, RedactedValueError):
        return f": {reason}"
    secrets = (
        str(values.get(_init_name(field), ""))
        for field, _ in fields.values()
        if field.repr is not True
    )
    if any(secret and secret in reason for secret in secrets):
        return " is invalid (reason hidden because it contains a secret)"
    return f": {reason}"


def _parser(kind: object, key: str) -> Parser:
    try:
        return parser_for(kind)
    except TypeError as error:
        raise TypeError(f"{key}: {error}") from None


def _hint(key: str, prefix: str, known: Collection[str]) -> str:
    if key in known:
        return "expected a table of nested settings"
    names = [known_key.removeprefix(f"{prefix}.") for known_key in known]
    near = difflib.get_close_matches(key.removeprefix(f"{prefix}.").lower(), names, n=1)
    return f"did you mean {prefix}.{near[0]}?" if near else f"valid keys: {', '.join(known)}"


def _reason(error: Exception) -> str:
    return str(error.args[0]) if error.args else type(error).__name__


def _reason_without_value(error: ValueError) -> str:
    """Return a parser's message without the list item that caused it."""
    cause = error.__cause__
    return _reason_without_value(cause) if isinstance(cause, ValueError) else _reason(error)


def warn_of_unknown_keys(
    source: IConfigurationSource,
    prefix: str,
    valid: Collection[str],
    *,
    reported: Collection[str] = (),
) -> None:
    """Warn about keys and environment variables that resemble settings but are never read.

    The warning suggests the nearest valid key and omits the value. Names are normalized to the
    form ``OUTBOX_BATCH_SIZE``, so the same rules apply to every source.

    Args:
        source: The settings.
        prefix: The prefix of the config.
        valid: All keys of the config.
        reported: Keys to skip because they cause an error.
    """
    misuse = _misuse.scoped(scope_of(source))
    unknown = misuse.once("unknown-setting")
    for problem in starter_problems(source, valid, section=prefix):
        misuse.once("java-setting").warn("%s", problem)
    keys_by_normalized_name = {_normalized(key.removeprefix(prefix)): key for key in valid}
    for key in map(str, keys_of(source)):
        if key in valid or key in reported:
            continue
        if key == prefix and isinstance(source.get(key), list):
            misuse.once("ignored-setting").warn(
                "setting %s%s is ignored: expected a table, got a list; in TOML write [%s]",
                key,
                origin_of(source, key),
                key,
            )
        elif nearest := _intended_key(key, prefix, keys_by_normalized_name, is_shared=False):
            unknown.warn(_UNKNOWN_KEY, key + origin_of(source, key), nearest)
    variables = set(map(variable_of, valid))
    for start, name in unknown_variables(source, variables):
        if nearest := _intended_key(name, prefix, keys_by_normalized_name, is_shared=not start):
            unknown.warn(_UNKNOWN_KEY, start + name, f"{start}{variable_of(nearest)} ({nearest})")


def warn_of_unknown_key(name: str, nearest: str) -> None:
    """Log one unknown name."""
    _misuse.always("unknown-setting").warn(_UNKNOWN_KEY, name, nearest)


def _intended_key(
    name: str, prefix: str, keys: Mapping[str, str], *, is_shared: bool
) -> str | None:
    """Return the key that ``name`` resembles. ``keys`` has the valid keys by normalized name."""
    name = _normalized(name)
    start = _normalized(prefix)
    if not name.startswith(start) and not name.endswith(tuple(keys)):
        return None  # a container can have thousands of unrelated variables
    owner = max(
        (section for section in _BUILT_IN if name.startswith(f"{section}_")), key=len, default=""
    )
    if len(owner) > len(start):
        return None
    matcher = NameMatcher(keys)
    ending = matcher.ending_of(name)
    if name.startswith(f"{start}_"):
        rest = name.removeprefix(f"{start}_")
        if ending and ending != rest and start not in _RESERVED:
            return None  # the same class under a longer prefix, such as kafka.eu.client-id
        is_ours = start in _RESERVED or (start in _BUILT_IN and not is_shared)
        near = matcher.nearest(rest, ANY if is_ours else SIMILAR)
        if near is None and start in _BUILT_IN:
            near = matcher.completion_of(rest)
        return None if near is None else keys[near]
    if ending and _is_misspelt_prefix(name.removesuffix(f"_{ending}"), start):
        return keys[ending]
    return None


def _with_corrected_section(key: str, valid: Collection[str]) -> str | None:
    """Return the valid key that differs from ``key`` only by a typo before its first dot."""
    written, _, name = key.partition(".")
    for valid_key in valid:
        section, _, valid_name = valid_key.partition(".")
        # A longer name, such as outbox2, may be a second config of the same class.
        is_candidate = name == valid_name and section not in written
        if is_candidate and NameMatcher([section]).nearest(written, SIMILAR):
            return valid_key
    return None


def _is_misspelt_prefix(written: str, prefix: str) -> bool:
    if written.startswith(prefix) or written.endswith(prefix):
        return False
    return NameMatcher(_BUILT_IN).nearest(written, SIMILAR) == prefix


@functools.lru_cache(maxsize=4096)
def _normalized(name: str) -> str:
    return re.sub(r"[\W_]+", "_", name).strip("_").upper()
