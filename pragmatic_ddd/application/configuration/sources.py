"""Several sources of settings, one over the other."""

import codecs
import os
import re
import tomllib
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from pathlib import Path

import attrs

from pragmatic_ddd.application.arguments import check_port, check_type, of_type
from pragmatic_ddd.errors import ConfigurationError
from pragmatic_ddd.ports.configuration import IConfigurationSource


def keys_of(source: IConfigurationSource) -> Collection[str]:
    """Return the keys of a source; none where it has no method ``keys``."""
    keys: Callable[[], Collection[str]] = getattr(source, "keys", tuple)
    return keys()


def origin_of(source: IConfigurationSource, key: str) -> str:
    """Return where a setting stands, after a space, such as `` in shop.toml``; or nothing."""
    origin: Callable[[str], str] = getattr(source, "origin", lambda _: "")
    where = origin(key)
    return f" {where}" if where else ""


def variables_of(source: IConfigurationSource) -> Collection[tuple[str, str]]:
    """Return the environment variables that a source can see, each as (prefix, rest of name)."""
    variables: Callable[[], Collection[tuple[str, str]]] = getattr(source, "list_variables", tuple)
    return variables()


@attrs.frozen
class LayeredConfigurationSource:
    """Takes each setting from the first source that has it.

    Attributes:
        sources: The first one wins: environment, then file, then defaults.
    """

    sources: Sequence[IConfigurationSource] = attrs.field()

    @sources.validator
    def _check_sources(self, _: object, value: object) -> None:
        check_type("sources", value, Sequence)
        for position, source in enumerate(self.sources):
            check_port(f"sources[{position}]", source, IConfigurationSource)

    def get(self, key: str) -> object:
        """Return the setting of the first source that has it."""
        source = self._first(key)
        return None if source is None else source.get(key)

    def keys(self) -> Collection[str]:
        """Return the keys of those sources that can list them."""
        return dict.fromkeys(key for source in self.sources for key in keys_of(source))

    def list_variables(self) -> Collection[tuple[str, str]]:
        """Return the variables of the environment sources, each as (prefix, rest of name)."""
        return dict.fromkeys(each for source in self.sources for each in variables_of(source))

    def origin(self, key: str) -> str:
        """Say where a setting stands, for messages."""
        source = self._first(key)
        return "" if source is None else origin_of(source, key).lstrip()

    def _first(self, key: str) -> IConfigurationSource | None:
        return next((each for each in self.sources if each.get(key) is not None), None)


@attrs.frozen
class EnvironmentConfigurationSource:
    """Settings from the environment: ``outbox.poll-interval`` is ``OUTBOX_POLL_INTERVAL``.

    It lists no keys: most of what is in an environment is not meant for this program.

    Attributes:
        prefix: Put before each variable's name, such as ``SHOP_``.
    """

    prefix: str = attrs.field(default="", validator=of_type(str))

    def get(self, key: str) -> str | None:
        """Return the text of the key's variable."""
        text = os.environ.get(self.prefix + variable_of(key))
        # A shell that sources a file with CRLF line endings leaves the CR in every value.
        return None if text is None else text.removesuffix("\r")

    def list_variables(self) -> list[tuple[str, str]]:
        """Return (prefix, rest of name) of each variable, so ``bind`` can warn of misspellings."""
        names = sorted(name for name in os.environ if name.startswith(self.prefix))
        return [(self.prefix, name.removeprefix(self.prefix)) for name in names]

    def origin(self, key: str) -> str:
        """Say where a setting stands, for messages."""
        return f"from {self.prefix}{variable_of(key)}"


def variable_of(key: str) -> str:
    """Return the name of the environment variable of a key, without a prefix."""
    return re.sub(r"[.-]", "_", key).upper()


@attrs.frozen
class MappingConfigurationSource:
    """Settings from a mapping, read once; a mapping in it is a table: ``{"a": {"b": 1}}`` is a.b.

    Attributes:
        settings: Text, or a value of a setting's own type, by key.
        name: What problems call it, such as the name of the file.

    Raises:
        ConfigurationError: A key is there twice, dotted and as a table; names each.
    """

    settings: Mapping[str, object] = attrs.field(repr=False)
    name: str = attrs.field(default="", validator=of_type(str), kw_only=True)
    _flat: Mapping[str, object] = attrs.field(init=False, repr=False, eq=False)

    @_flat.default
    def _flattened(self) -> Mapping[str, object]:
        check_type("settings", self.settings, Mapping)  # no validator has run yet
        flat: dict[str, object] = {}
        twice: list[str] = []
        for key, value in _leaves(self.settings, ""):
            if key in flat:
                twice.append(f"{key}{origin_of(self, key)} is set twice")
            flat[key] = value
        if twice:
            raise ConfigurationError(twice)
        return flat

    def get(self, key: str) -> object:
        """Return what is set under that key."""
        return self._flat.get(key)

    def keys(self) -> Collection[str]:
        """Return every key, so that ``bind`` can name those that nobody reads."""
        return self._flat.keys()

    def origin(self, _: str) -> str:
        """Say where a setting stands, for messages."""
        return f"in {self.name}" if self.name else ""


def _leaves(table: Mapping[str, object], start: str) -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _leaves(value, f"{start}{name}.")
        else:
            yield f"{start}{name}", value


@attrs.frozen
class TomlConfigurationSource:
    """Settings from a TOML file, read once: ``poll-interval`` in ``[outbox]`` is its dotted key.

    Attributes:
        path: The file, in UTF-8, or in UTF-16 with a byte order mark.

    Raises:
        ConfigurationError: The file cannot be read, or is no TOML; names the file and the reason.
    """

    path: Path = attrs.field(converter=Path)
    _settings: MappingConfigurationSource = attrs.field(init=False, repr=False, eq=False)

    @_settings.default
    def _read(self) -> MappingConfigurationSource:
        text = ""
        try:
            text = _text_of(self.path.read_bytes())
            tables = tomllib.loads(text)
        except OSError as error:
            raise ConfigurationError([f"{self.path}: {error.strerror}"]) from error
        except UnicodeDecodeError as error:
            line = error.object.count(b"\n", 0, error.start) + 1
            problem = f"is not valid {error.encoding.upper()} in line {line}"
            raise ConfigurationError([f"{self.path} {problem}; save the file as UTF-8"]) from None
        except ValueError as error:
            hint = "; the file contains a no-break space (U+00A0)" if "\xa0" in text else ""
            raise ConfigurationError([f"{self.path} is no TOML: {error}{hint}"]) from error
        return MappingConfigurationSource(tables, name=str(self.path))

    def get(self, key: str) -> object:
        """Return what is set under that key: text, or a value of the file's own types."""
        return self._settings.get(key)

    def keys(self) -> Collection[str]:
        """Return every key, so that ``bind`` can name those that nobody reads."""
        return self._settings.keys()

    def origin(self, key: str) -> str:
        """Say where a setting stands, for messages."""
        return self._settings.origin(key)


def _text_of(content: bytes) -> str:
    """Decode a file, also as Notepad and Windows PowerShell save it."""
    is_utf16 = content.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = content.decode("utf-16" if is_utf16 else "utf-8-sig")
    return text.replace("\r\n", "\n").replace("\r", "\n")
