"""Settings from the environment of the process."""

import os
import re

import attrs

from pragmatic_ddd.application.arguments import of_type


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
