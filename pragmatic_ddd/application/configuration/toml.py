"""Settings from a TOML file."""

import codecs
import tomllib
from collections.abc import Collection
from pathlib import Path

import attrs

from pragmatic_ddd.application.configuration.mapping import MappingConfigurationSource
from pragmatic_ddd.errors import ConfigurationError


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
